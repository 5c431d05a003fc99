package farmtest

import (
	"context"
	"net/http"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

const damagedSize, damagedAt = 3 << 20, 3 << 19

// damage overwrites a few bytes of the blob d on n's disk at each offset.
func damage(t *testing.T, n *testfarm.Node, d oci.Digest, offsets ...int64) {
	t.Helper()
	path := testfarm.BlobFile(n, d)
	testfarm.NoError(t, os.Chmod(path, 0o600))
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	testfarm.NoError(t, err)
	for _, off := range offsets {
		_, err = f.WriteAt([]byte("damage"), off)
		testfarm.NoError(t, err)
	}
	testfarm.NoError(t, f.Close())
}

// cacheLayer stores a new layer on the agent, and on the given nodes.
func (m mirrorFarm) cacheLayer(others ...*testfarm.Node) ([]byte, oci.Digest) {
	m.T.Helper()
	data := testfarm.BytesOwnedBy(m.Farm, m.Agent, 1, damagedSize)
	d := testfarm.PutData(m.T, m.Farm, testfarm.AppRepo, data)
	testfarm.PullAt(m.T, testfarm.AppRepo, d, append(others, m.Agent)...)
	time.Sleep(10 * time.Second)
	return data, d
}

// A layer that is damaged on disk is repaired while clients read it, however recently it was verified (P2).
func TestDamagedLayerIsRepairedDuringPull(t *testing.T) {
	t.Parallel()
	whole := func(n *testfarm.Node, data []byte) error { return testfarm.GetBytes(n, testfarm.Sum256(data), data) }
	part := func(off, size int64) func(*testfarm.Node, []byte) error {
		return func(n *testfarm.Node, data []byte) error { return testfarm.GetRange(n, data, off, size) }
	}

	for name, tc := range map[string]struct {
		age       time.Duration
		read      func(*testfarm.Node, []byte) error
		readers   int
		truncated bool
		offsets   []int64
	}{
		"new layer":          {read: whole, offsets: []int64{damagedAt}},
		"old layer":          {age: 2 * time.Minute, read: whole, offsets: []int64{damagedAt}},
		"every piece":        {age: 2 * time.Minute, read: whole, offsets: []int64{0, damagedAt, damagedSize - 6}},
		"truncated":          {age: 2 * time.Minute, read: whole, truncated: true},
		"concurrent readers": {age: 2 * time.Minute, read: whole, readers: 20, offsets: []int64{damagedAt}},
		"range from start":   {age: 2 * time.Minute, read: part(0, damagedSize), offsets: []int64{damagedAt}},
		"resumed pull":       {age: 2 * time.Minute, read: part(9, damagedSize-9), offsets: []int64{damagedAt}},
		"small range":        {age: 2 * time.Minute, read: part(damagedAt-9, 99), offsets: []int64{damagedAt}},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				data, d := m.cacheLayer()
				time.Sleep(tc.age)
				damage(m.T, m.Agent, d, tc.offsets...)
				if tc.truncated {
					testfarm.NoError(m.T, os.Truncate(testfarm.BlobFile(m.Agent, d), damagedAt))
				}

				read := func() error { return tc.read(m.Agent, data) }
				testfarm.Concurrently(m.T, slices.Repeat([]func() error{read}, max(1, tc.readers))...)
				if got := testfarm.UpstreamBytes(m.Farm, d); got > 2*damagedSize {
					m.T.Errorf("the upstream sent %d bytes; want at most %d", got, 2*damagedSize)
				}
			})
		})
	}
}

// During an outage, a damaged layer is repaired from another node (P15).
func TestDamagedLayerIsRepairedFromPeerDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		data, d := m.cacheLayer(m.Server)
		time.Sleep(2 * time.Minute)
		m.failUpstream(http.StatusServiceUnavailable)
		damage(m.T, m.Agent, d, damagedAt)
		testfarm.NoError(m.T, testfarm.GetBytes(m.Agent, d, data))
	})
}

// If the only copy of a layer is damaged during an outage, the response fails, and pulls succeed afterwards (P2).
func TestDamagedOnlyCopyIsNotServedDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		data, d := m.cacheLayer()
		time.Sleep(2 * time.Minute)
		restore := m.failUpstream(http.StatusServiceUnavailable)
		damage(m.T, m.Agent, d, damagedAt)

		r := m.Agent.Request(m.T.Context(), http.MethodGet, testfarm.AppRepo+"/blobs/"+d.String())
		if (r.Status == http.StatusOK && r.Err == nil) || r.Size > damagedAt {
			m.T.Errorf("GET = %d, %d bytes, %v; want a failure before the damaged piece", r.Status, r.Size, r.Err)
		}

		restore()
		time.Sleep(2 * time.Minute)
		testfarm.NoError(m.T, testfarm.GetBytes(m.Agent, d, data))
	})
}

// A damaged replica of a pushed layer is repaired from the other replicas, and stays a replica (P2).
func TestDamagedHostedReplicaIsRepairedDuringPull(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		repo := testfarm.HostedAt(t, f.Nodes[0], "team/web")
		layer := oci.MustDigest(repo.PushImage("1", 1, damagedSize).Layers[0].Digest.String())

		for _, n := range f.Nodes {
			time.Sleep(2 * time.Minute)
			damage(t, n, layer, damagedAt)
			testfarm.NoError(t, repo.At(n).Pull("1"))
		}

		time.Sleep(2 * time.Minute)
		if got := testfarm.UnderreplicatedBlobs(t, f.Nodes); got != 0 {
			t.Errorf("%d blobs are underreplicated; want 0", got)
		}
	})
}

// If a pinned image's layer cannot be repaired, the engine may fall back to the registry, so the node raises an alarm.
func TestDamagedOnlyCopyOfPinRaisesAlarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		layer := testfarm.PutImage(t, f, 1, testfarm.Web, "stable", damagedSize).Layers[0].Digest
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, "stable"))
		time.Sleep(2 * time.Minute)

		testfarm.NoError(t, f.Hub.DeleteBlob(testfarm.Web, layer))
		damage(t, n, oci.MustDigest(layer.String()), damagedAt)
		if testfarm.PullImage(t.Context(), n, testfarm.Web, "stable") == nil {
			t.Error("pull of the damaged image succeeded; want an error")
		}
		if !testfarm.HasAlarm(n, "may have pulled a different version") {
			t.Errorf("alarms = %q; want one about the pinned image", n.MustStatus().Alarms)
		}
	})
}

// If every node's copy is damaged in the same piece, that piece comes from the upstream without a long wait (P2).
func TestDamagedOnAllNodesIsRepairedPromptly(t *testing.T) {
	for name, isPinned := range map[string]bool{"cached": false, "pinned": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
				image := testfarm.PutImage(t, f, 1, testfarm.Web, "stable", damagedSize)
				if isPinned {
					testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
				}
				for _, n := range f.Nodes {
					testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, "stable"))
				}
				time.Sleep(2 * time.Minute)
				for _, n := range f.Nodes {
					damage(t, n, oci.MustDigest(image.Layers[0].Digest.String()), 1000)
				}

				for _, n := range slices.Backward(f.Nodes) {
					began := time.Now()
					testfarm.NoError(t, testfarm.PullImageOnce(t.Context(), n, testfarm.Web, "stable"))
					testfarm.WantWithin(t, "the pull on "+n.Name(), time.Since(began), 10*time.Second)
				}
			})
		})
	}
}

// A read error also lets the engine fall back to the registry. A client that stops reading raises no alarm.
func TestUnreadableLayerOfPinRaisesAlarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const alarm = "may have pulled a different version"
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		layer := testfarm.PutImage(t, f, 1, testfarm.Web, "stable", damagedSize).Layers[0].Digest
		path := testfarm.Web + "/blobs/" + layer.String()
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, "stable"))
		time.Sleep(2 * time.Minute)

		n.Disk.DelayReads(time.Second)
		impatient, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if r := n.Request(impatient, http.MethodGet, path); r.Err == nil || r.Size == 0 {
			t.Fatalf("GET = %d bytes, %v; want a timeout during the response", r.Size, r.Err)
		}
		time.Sleep(time.Minute)
		if testfarm.HasAlarm(n, alarm) {
			t.Errorf("alarms after a cancelled request = %q; want none about the pinned image", n.MustStatus().Alarms)
		}

		n.Disk.Repair()
		n.Disk.FailReads(syscall.EIO)
		if r := n.Request(t.Context(), http.MethodGet, path); r.Status == http.StatusOK && r.Err == nil {
			t.Error("GET of the unreadable layer succeeded; want an error")
		}
		if !testfarm.HasAlarm(n, alarm) {
			t.Errorf("alarms = %q; want one about the pinned image", n.MustStatus().Alarms)
		}
	})
}
