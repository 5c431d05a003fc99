package rollout

import (
	"bytes"
	"encoding/json"
	"errors"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

func marshal(t testing.TB, m proto.Message) []byte {
	t.Helper()
	raw, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

// receive decodes a raw RPC reply as a node does, including the check on the number of fields.
func receive(raw []byte) (*rolloutpb.ListStoredReply, error) {
	encoded := &emptypb.Empty{}
	if err := proto.Unmarshal(raw, encoded); err != nil {
		return nil, err
	}
	return unmarshalReply[*rolloutpb.ListStoredReply](encoded)
}

func TestChangeEncodingRoundTrip(t *testing.T) {
	want := change{
		Kind:       changeBlock,
		Images:     []oci.Image{stable, stable.At(v1)},
		Node:       "a",
		User:       "alice",
		Event:      audit.Event{ID: "id", Action: audit.Pin, Actor: audit.Actor{User: "ci"}},
		Duration:   time.Hour,
		IfPinned:   []oci.Image{stable.At(v2)},
		Hosts:      selector{"all", math.MaxUint64},
		Platforms:  []string{"linux/arm64"},
		Engine:     true,
		Parallel:   3,
		Extend:     true,
		Automatic:  true,
		Replace:    true,
		Ended:      []oci.Image{stable.At(v2)},
		Parts:      []oci.Digest{v2},
		Deleted:    stable,
		Public:     []oci.Image{stable.At(v1)},
		RolledBack: []oci.Image{stable.At(v2)},
		Block: imageapi.Block{
			Digest:       v1,
			Manifests:    []oci.Digest{v2},
			Incomplete:   true,
			Name:         stable,
			Reason:       "why",
			Since:        time.Now().UTC(),
			Repositories: []string{"a/b"},
		},
	}
	for i, fields := 0, reflect.ValueOf(want); i < fields.NumField(); i++ {
		if fields.Field(i).IsZero() {
			t.Errorf("field %s is zero in the test input; set it so that the round trip covers it",
				fields.Type().Field(i).Name)
		}
	}

	if got, err := decodeChange(want.encode()); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("decodeChange = %+v, %v; want %+v", got, err, want)
	}
}

func TestDecodeChangeRejectsInvalidNames(t *testing.T) {
	for _, q := range []*rolloutpb.ChangeRequest{
		{Images: []string{"docker.io/../x"}},
		{IfPinned: []string{""}},
		{Ended: []string{"sha256:12"}},
		{Parts: []string{"sha256:12"}},
		{Block: &rolloutpb.Block{}},
	} {
		if _, err := decodeChange(q); err == nil {
			t.Errorf("decodeChange(%v) = nil; want an error", q)
		}
	}
}

// A member cannot exhaust another node's memory by replying with a huge number of empty elements (P12).
func TestReplyWithTooManyFieldsIsRejected(t *testing.T) {
	one := marshal(t, &rolloutpb.ListStoredReply{Images: []*rolloutpb.ListedImage{{}}})
	r, err := receive(bytes.Repeat(one, imageapi.MaxListed))
	if err != nil || len(r.GetImages()) != imageapi.MaxListed {
		t.Errorf("decoding a list of the maximum length returned %d images, error %v; want %d images",
			len(r.GetImages()), err, imageapi.MaxListed)
	}

	_, err = receive(bytes.Repeat(one, maxReplyFields+1))
	if err == nil || !strings.Contains(err.Error(), "too large") {
		t.Errorf("receive(oversized reply) = %v; want a size limit error", err)
	}
}

// No reply from a member can attribute images to other hosts or produce a result that p2pctl cannot parse.
func FuzzRepliesOfAMember(f *testing.F) {
	f.Add(marshal(f, &rolloutpb.ListStoredReply{
		Images: []*rolloutpb.ListedImage{{Name: stable.At(v1).String(), Complete: true, Bytes: 1}, {}},
		Engine: &rolloutpb.Engine{
			Tags:    map[string]string{stable.String(): "x", "": ""},
			Running: map[string]int64{"/": 1},
		},
	}))

	f.Fuzz(func(t *testing.T, raw []byte) {
		r, err := receive(raw)
		if err != nil {
			return
		}

		all := inventory{names: map[oci.Image]bool{}, byDigest: map[oci.Digest]imageapi.Image{}}
		all.add("member", withoutTags(decodeImages("member", r.GetImages())))
		for _, i := range all.images() {
			listsOtherHosts := len(i.Hosts) > 0 && !slices.Equal(i.Hosts, []string{"member"})
			if _, err := oci.ParseImage(i.Name.String()); err != nil || i.Name.Tag != "" || listsOtherHosts {
				t.Errorf("listed image = %+v (parse error: %v); want a valid, untagged name and no other hosts", i, err)
			}
		}

		engine, err := json.Marshal(decodeEngine(r.GetEngine()))
		if err := errors.Join(err, json.Unmarshal(engine, &imageapi.Engine{})); err != nil {
			t.Errorf("JSON round trip of engine %s failed: %v", engine, err)
		}
	})
}

// A list request for one repository never returns images from another repository.
func FuzzRequestsOfAMember(f *testing.F) {
	f.Add(marshal(f, &rolloutpb.ListRequest{Image: stable.At(v1).String(), Digests: []string{v2.String()}}))

	f.Fuzz(func(t *testing.T, raw []byte) {
		q := &rolloutpb.ListRequest{}
		if proto.Unmarshal(raw, q) != nil {
			return
		}
		image, digests, err := decodeImageRequest(q, oci.ParseImage)
		if err != nil {
			return
		}

		listed := filter{image, digests}.apply([]imageapi.Image{{Name: stable.At(v1)}})
		if len(listed) > 0 && image.Repository != stable.Repository {
			t.Errorf("filter for %v returned %v; want no images from other repositories", image, listed)
		}
	})
}

func TestRetentionEncodingRoundTrip(t *testing.T) {
	want := imageapi.Retention{
		Tags:      1,
		Manifests: 2,
		Kept:      3,
		Decisions: []imageapi.Decision{{Name: stable.At(v1), Remove: true, Reason: "old"}},
	}
	if got := decodeRetention(encodeRetention(want)); !reflect.DeepEqual(got, want) {
		t.Errorf("decodeRetention = %+v; want %+v", got, want)
	}
}

// Fields in nested messages also count towards maxReplyFields (P12).
func TestReplyWithTooManyNestedFieldsIsRejected(t *testing.T) {
	engine := &rolloutpb.Engine{Running: map[string]int64{}}
	for i := range maxReplyFields {
		engine.Running["a/"+strconv.Itoa(i)] = 1
	}

	_, err := receive(marshal(t, &rolloutpb.ListStoredReply{Engine: engine}))
	if err == nil || !strings.Contains(err.Error(), "too large") {
		t.Errorf("receive(oversized reply) = %v; want a size limit error", err)
	}
}
