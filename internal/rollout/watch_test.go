package rollout

import (
	"reflect"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// checkedReport clamps the values in a member's progress report and drops invalid peers.
func TestProgressReportFromMemberIsSanitized(t *testing.T) {
	r := outcome[*rolloutpb.WatchReply]{member: member.Member{ID: "a"}, reply: &rolloutpb.WatchReply{
		FromUpstream: -1,
		FromPeers:    map[string]int64{"a": 1, "b": 2, "stranger": 3},
		Layers:       []*rolloutpb.WatchReply_Layer{{Bytes: 99, Pieces: strings.Repeat("9", 1000)}},
	}}
	want := imageapi.SwarmHost{
		ID:        "a",
		FromPeers: map[string]int64{"b": 2},
		Layers:    []imageapi.LayerProgress{{Bytes: 10, Pieces: strings.Repeat("9", imageapi.MaxSections)}},
	}

	got := checkedReport(r, []imageapi.Layer{{Size: 10}}, map[string]bool{"a": true, "b": true})
	if !reflect.DeepEqual(got, want) {
		t.Errorf("checkedReport() = %+v; want %+v", got, want)
	}

	if got := checkedReport(r, nil, nil); got.Error == "" || got.Layers != nil {
		t.Errorf("checkedReport with too many layers = %+v; want an error and no layers", got)
	}
}

func TestPieceBitmapIsSummarizedAsProgressDigits(t *testing.T) {
	have := piece.NewBitmap(2 * imageapi.MaxSections)
	for _, i := range []int{0, 1, 5} {
		have.Set(i)
	}
	if got, want := sections(have), "904"+strings.Repeat("0", imageapi.MaxSections-3); got != want {
		t.Errorf("progress digits for pieces 0, 1 and 5 = %s; want %s", got, want)
	}
}
