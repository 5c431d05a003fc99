package rollout

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestSelectHostsByPercentZoneOrName(t *testing.T) {
	var members []member.Member
	for i := range 100 {
		members = append(members, member.Member{
			ID:    fmt.Sprint("id", i),
			Name:  fmt.Sprint("web-", i),
			Zone:  "abcd"[i%4:][:1],
			State: member.Active,
		})
	}

	for text, want := range map[string]int{
		"":                 100,
		"all":              100,
		"7%":               7,
		"0.1%":             1,
		"zone=a":           25,
		"web-1,id2,zone=a": 27,
		"0%":               0,
		"101%":             0,
		"zone=x":           0,
		"web-1,web":        0,
		"web-1,":           0,
	} {
		s, err := newSelector(text, members)
		got := len(members) - len(slices.DeleteFunc(slices.Clone(members), s.selects))
		if got != want || errors.Is(err, imageapi.ErrInvalid) != (want == 0) {
			t.Errorf("newSelector(%q) selected %d hosts with error %v; want %d hosts", text, got, err, want)
		}
	}
}

func TestChoosePlatformsMatchesVariant(t *testing.T) {
	const entry = `{"digest":%q,"platform":{"os":"linux","architecture":%q,"variant":%q}}`
	index := fmt.Appendf(nil, `{"manifests":[`+entry+","+entry+","+entry+"]}", v1, "amd64", "v3", v2, "amd64", "", v1,
		"arm64", "v8")

	for platform, want := range map[string][]oci.Digest{
		"linux/amd64":    {v2},
		"linux/amd64/v3": {v1},
		"linux/arm64":    {v1},
		"linux/amd64/v2": nil,
		"windows/amd64":  nil,
	} {
		got, err := choosePlatforms(index, []string{platform})
		if !slices.Equal(got, want) || errors.Is(err, errNoPlatform) != (want == nil) {
			t.Errorf("choosePlatforms(%s) = %v, %v; want %v", platform, got, err, want)
		}
	}
}
