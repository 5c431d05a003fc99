package rollout

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
)

const allHosts = "all"

// A selector specifies the hosts to warm. Each node evaluates it locally, including nodes that join later.
type selector struct {
	Text string `json:"text"` // same syntax as imageapi.Request.Hosts
	// MaxHash implements percentages: a node is selected if the hash of its ID is at most MaxHash. The hosts for "10%"
	// are therefore a subset of the hosts for "50%".
	MaxHash uint64 `json:"max_hash,omitempty"`
}

// CheckHosts returns an error if text is not a valid value for imageapi.Request.Hosts.
func CheckHosts(text string) error {
	_, err := parseShare(text)
	return err
}

// parseShare returns the fraction of hosts that text selects, in the range (0, 1]. It returns 0 if text is a list of
// names.
func parseShare(text string) (float64, error) {
	if text == "" || text == allHosts {
		return 1, nil
	}

	number, isShare := strings.CutSuffix(text, "%")
	if percent, err := strconv.ParseFloat(number, 64); isShare && err == nil && percent > 0 && percent <= 100 {
		return percent / 100, nil
	}

	if strings.ContainsAny(text, "% ") || slices.Contains(strings.Split(text, ","), "") {
		return 0, fmt.Errorf("%w host selection %.80q: expected `all`, a percentage such as 50%%, `zone=NAME`, "+
			"or comma-separated host names",
			imageapi.ErrInvalid, text)
	}
	return 0, nil
}

// parallelLimit parses an imageapi.Request.Parallel value and returns the number of engines that may pull concurrently,
// or 0 for no limit. A percentage is applied to the given number of hosts and rounded up.
func parallelLimit(text string, hosts int) (int, error) {
	if n, err := strconv.Atoi(text); err == nil && n > 0 {
		return n, nil
	}

	share, err := parseShare(text)
	if err != nil || share == 0 {
		return 0, fmt.Errorf("%w --parallel value %.80q: expected a positive number or a percentage such as 25%%",
			imageapi.ErrInvalid, text)
	}

	if share == 1 {
		return 0, nil
	}
	return max(1, roundUp(share*float64(hosts))), nil
}

func roundUp(x float64) int {
	const roundingError = 1e-9
	return int(math.Ceil(x - roundingError))
}

// joinHosts returns a host selector that covers both a and b, and possibly additional hosts. If a is empty, it is
// ignored.
func joinHosts(a, b string) string {
	const maxBytes = 2048 // keeps a full pin history within one setting
	shareA, _ := parseShare(a)
	shareB, _ := parseShare(b)

	joined := allHosts
	switch {
	case a == "":
		joined = b
	case shareA == 0 && shareB == 0:
		joined = strings.Join(slices.Compact(slices.Sorted(strings.SplitSeq(a+","+b, ","))), ",")
	case shareA >= shareB && shareB > 0:
		joined = a
	case shareB >= shareA && shareA > 0:
		joined = b
	}

	if len(joined) > maxBytes {
		return allHosts
	}
	return joined
}

// newSelector parses text into a selector for the given members. A percentage applies to the live members and is
// rounded up. It returns imageapi.ErrInvalid for a name or zone that matches no member.
func newSelector(text string, members []member.Member) (selector, error) {
	share, err := parseShare(text)
	switch {
	case err != nil:
		return selector{}, err
	case share == 1:
		return selector{allHosts, math.MaxUint64}, nil
	case share > 0:
		hashes := []uint64{0}
		for _, m := range members {
			if m.Alive() {
				hashes = append(hashes, xxhash.Sum64String(m.ID))
			}
		}
		slices.Sort(hashes)
		return selector{text, hashes[roundUp(share*float64(len(hashes)-1))]}, nil
	}

	for name := range strings.SplitSeq(text, ",") {
		if !slices.ContainsFunc(members, selector{Text: name}.selects) {
			return selector{}, fmt.Errorf(
				"%w host selection: no member matches %.80q; run p2pctl node ls to list the members",
				imageapi.ErrInvalid, name)
		}
	}
	return selector{Text: text}, nil
}

func (s selector) selects(m member.Member) bool {
	if s.MaxHash > 0 {
		return xxhash.Sum64String(m.ID) <= s.MaxHash
	}
	terms := strings.Split(s.Text, ",")
	return s.selectsByName(m) || slices.Contains(terms, "zone="+m.Zone) || slices.Contains(terms, "role="+m.Role())
}

func (s selector) selectsByName(m member.Member) bool {
	names := strings.Split(s.Text, ",")
	return slices.Contains(names, m.ID) || slices.Contains(names, m.Name)
}
