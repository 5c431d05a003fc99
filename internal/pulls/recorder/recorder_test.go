package recorder_test

import (
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/pulls/recorder"
)

// A host wraps a Recorder, supplies it with fake blob origins and captures its log output.
type host struct {
	*recorder.Recorder
	origins map[oci.Digest]pulls.Origin
	log     chan string
}

func (h *host) Write(line []byte) (int, error) {
	h.log <- string(line)
	return len(line), nil
}

func withHost(t *testing.T, test func(*testing.T, *host)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		h := &host{origins: map[oci.Digest]pulls.Origin{}, log: make(chan string, 1000)}
		h.Recorder = recorder.New(func(d oci.Digest) pulls.Origin {
			return h.origins[d]
		}, slog.New(slog.NewTextHandler(h, nil)))
		defer h.Close()
		test(t, h)
	})
}

func digest(name string) oci.Digest { return oci.FromBytes(oci.SHA256, []byte(name)) }

// request returns a GET request for a tag if name starts with a colon (":v1"), and for digest(name) otherwise.
func request(name string) recorder.Request {
	q := recorder.Request{
		Name:  oci.Image{Repository: oci.Repository{Upstream: "docker.io", Path: "a/b"}},
		Start: time.Now(),
	}
	if tag, ok := strings.CutPrefix(name, ":"); ok {
		q.Name.Tag = tag
	} else {
		q.Name.Digest = digest(name)
	}
	return q
}

func manifest(name string, content ...string) recorder.Response {
	r := recorder.Response{Result: pulls.OK, Digest: digest(name)}
	for _, c := range content {
		r.Manifest = fmt.Append(r.Manifest, digest(c))
	}
	return r
}

func (h *host) list() []pulls.Pull { return h.List(pulls.Query{Private: true}, nil) }

func TestRecorderTracksTagAndLayerSources(t *testing.T) {
	withHost(t, func(t *testing.T, h *host) {
		h.origins[digest("old")] = pulls.Origin{UpstreamBytes: 5, Last: time.Now().Add(-time.Second)}
		h.origins[digest("slow")] = pulls.Origin{UpstreamBytes: 5, Last: time.Now().Add(119 * time.Second)}
		h.origins[digest("prefetched")] = pulls.Origin{
			PeerBytes: 5,
			Peers:     []string{"b"},
			Last:      time.Now().Add(time.Second),
		}

		head := request(":v1")
		head.Head = true
		h.Manifest(head, manifest("index"))
		h.Manifest(request("index"), manifest("index", "amd64"))
		h.Manifest(request("amd64"), manifest("amd64", "old", "slow", "prefetched"))

		for _, name := range []string{"old", "slow", "prefetched"} {
			done := h.Blob(request(name))
			time.Sleep(time.Minute)
			if got := h.list(); len(got) != 1 || got[0].Result != pulls.Running {
				t.Fatalf("List() during a blob request = %+v; want 1 running pull", got)
			}
			done(recorder.Response{Result: pulls.OK, Bytes: 5})
		}

		last := time.Now()
		line := <-h.log
		if time.Since(last) != 10*time.Second || !strings.Contains(line, "image=docker.io/a/b:v1 ") ||
			!strings.Contains(line, "seconds=180 disk=5 peer=5 upstream=5") ||
			!strings.Contains(line, "5 bytes from peer b in 60.000 s") {
			t.Errorf("log line after %v = %s; want the tag and layer sources after 10s", time.Since(last), line)
		}

		want := []pulls.Layer{
			{Digest: digest("old"), Result: "ok", Source: "disk", Bytes: 5, Seconds: 60, WaitedFor: "engine"},
			{
				Digest:       digest("slow"),
				Result:       "ok",
				Source:       "upstream",
				Bytes:        5,
				StartSeconds: 60,
				Seconds:      60,
				WaitedFor:    "upstream",
			},
			{
				Digest:       digest("prefetched"),
				Result:       "ok",
				Source:       "peer",
				Peers:        []string{"b"},
				Bytes:        5,
				StartSeconds: 120,
				Seconds:      60,
				WaitedFor:    "engine",
			},
		}
		if got := h.List(pulls.Query{ID: h.list()[0].ID, Private: true}, nil)[0].Layers; !reflect.DeepEqual(got, want) {
			t.Errorf("layers = %+v; want %+v", got, want)
		}

		if h.Blob(request("old")) != nil {
			t.Error("Blob() after the pull completed returned a callback; want nil")
		}
	})
}

func TestRecorderGroupsRequestsByEngineAndImage(t *testing.T) {
	withHost(t, func(t *testing.T, h *host) {
		h.Manifest(request(":v1"), recorder.Response{Result: pulls.Refused}) // the engine has not authenticated yet
		h.Manifest(request(":v1"), manifest("1", "x"))
		h.Manifest(request(":v2"), manifest("2", "y"))
		other := request(":v1")
		other.Engine.Name = "podman"
		h.Manifest(other, manifest("1", "x"))

		h.Blob(request("x"))(recorder.Response{Result: pulls.Failed, Bytes: 1})
		h.Blob(request("x"))(recorder.Response{Result: pulls.OK, Bytes: 2})
		h.Blob(request("y"))(recorder.Response{Result: pulls.Failed, Bytes: 7})
		h.Manifest(request(":v1"), manifest("1", "x")) // this request starts a new pull

		var got []any
		for _, p := range h.list() {
			got = append(got, p.Engine+"/"+p.Result, p.Bytes.Total())
		}
		if want := "[/ok 0 podman/ok 0 /failed 7 /ok 3]"; fmt.Sprint(got) != want {
			t.Errorf("recorded pulls (engine/result and bytes) = %v; want %s", got, want)
		}
	})
}

func TestRecorderLimitsHistoryButLogsEveryPull(t *testing.T) {
	withHost(t, func(t *testing.T, h *host) {
		h.Manifest(request(":long"), manifest("long", "x"))
		h.Blob(request("x"))
		for i := range 149 {
			h.Manifest(request(fmt.Sprint(":", i)), manifest("short"))
		}

		h.Close()
		if got := h.list(); len(got) != 100 || got[99].Result != pulls.Running || len(h.log) != 150 {
			t.Errorf("kept %d pulls and logged %d; want 100 (including the running pull) and 150", len(got), len(h.log))
		}
	})
}

func TestListRedactsPrivateImages(t *testing.T) {
	withHost(t, func(t *testing.T, h *host) {
		h.Manifest(request(":secret"), manifest("m", "x"))
		h.Blob(request("x"))(recorder.Response{Result: pulls.Failed, Err: errors.New("secret")})

		denyAll := func(oci.Repository) bool { return false }
		got := fmt.Sprint(h.List(pulls.Query{ID: h.list()[0].ID}, denyAll))
		if strings.Contains(got, "secret") || strings.Contains(got, "sha256") || !strings.Contains(got, "failed") {
			t.Errorf("List() = %s; want a failed pull with names and digests redacted", got)
		}

		if got := h.List(pulls.Query{Image: "secret"}, denyAll); len(got) != 0 {
			t.Errorf("List filtered by a private image name = %v; want no pulls", got)
		}
	})
}

// A pull counts as denied once it is clear that the engine will not retry with credentials, and stops counting after a
// day. Requests from p2pctl are ignored.
func TestDeniedPrivatePullsExpireAfterOneDay(t *testing.T) {
	withHost(t, func(t *testing.T, h *host) {
		denied := recorder.Response{Result: pulls.Refused, NeedsCredentials: true}
		doctor := request(":v1")
		doctor.Engine.Name = "p2pctl/1"
		h.Manifest(doctor, denied)
		h.Manifest(request(":v1"), denied)
		h.Manifest(request("index"), denied)

		var got []int
		for _, wait := range []time.Duration{9 * time.Second, 23 * time.Hour, time.Hour} {
			time.Sleep(wait)
			got = append(got, h.DeniedPrivatePulls())
		}
		if want := []int{0, 1, 0}; !reflect.DeepEqual(got, want) {
			t.Errorf("DeniedPrivatePulls after 9 s, 23 h and 24 h = %v; want %v", got, want)
		}
	})
}

func BenchmarkRepeatedManifest(b *testing.B) {
	r := recorder.New(nil, slog.New(slog.DiscardHandler))
	q := request(":v1")
	response := manifest("m", "x")
	defer r.Close()
	for b.Loop() {
		r.Manifest(q, response)
	}
}

// A pull is recorded even if the engine already has the manifest and sends only a HEAD request for it.
func TestRecorderTracksPullWithCachedManifest(t *testing.T) {
	withHost(t, func(t *testing.T, h *host) {
		head := request(":v1")
		head.Head = true
		h.Manifest(head, manifest("1"))
		h.Blob(request("x"))(recorder.Response{Result: pulls.OK, Bytes: 1})
		h.Blob(request("y"))(recorder.Response{Result: pulls.OK, Bytes: 2})
		if got := h.list(); len(got) != 1 || got[0].Image != "docker.io/a/b:v1" || got[0].Bytes.Total() != 3 {
			t.Errorf("List() = %+v; want 1 pull of a/b:v1 with 3 bytes", got)
		}
	})
}

// A push also sends HEAD requests for a hosted repository, so they do not indicate that the host has an engine.
func TestLastRequestIgnoresOnlyHostedHead(t *testing.T) {
	for _, c := range []struct{ hosted, head, counts bool }{
		{hosted: false, head: true, counts: true},
		{hosted: true, head: false, counts: true},
		{hosted: true, head: true, counts: false},
	} {
		withHost(t, func(t *testing.T, h *host) {
			q := request(":v1")
			q.Hosted = c.hosted
			q.Head = c.head

			h.Manifest(q, manifest("m"))
			if got := h.LastRequest(); got.IsZero() == c.counts {
				t.Errorf("LastRequest = %v after a request with %+v", got, c)
			}
		})
	}
}
