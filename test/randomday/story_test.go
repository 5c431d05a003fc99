package randomday

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// The clients' user names. The registry knows both users, but only the reader may read private repositories.
const (
	anonymous = ""
	reader    = "alice"
	stranger  = "bob"
)

// A step is one event in a story. Its text form is a verb followed by optional words in any order, such as
// "pull v2 alice host4 served". Semicolons separate the steps of a story. See the package comment for the verbs.
type step struct {
	verb    string
	version int // counted from 1; 0 stands for the tag
	user    string
	host    int     // the first three hosts are servers
	want    outcome // if set, a stricter verdict for all parts of a pull
	part    part    // if set, the only part that a pull requests, or the part that identifies a container
	fails   bool    // the command returns an error
}

// defaultHost is the agent that performs a step that specifies no host.
const defaultHost = servers

func parseStory(text string) ([]step, error) {
	var story []step
	for sentence := range strings.SplitSeq(text, ";") {
		words := strings.Fields(sentence)
		if len(words) == 0 {
			continue
		}

		s := step{verb: words[0], host: defaultHost}
		for _, word := range words[1:] {
			if !s.parseWord(word) {
				return nil, fmt.Errorf("step %q: unknown word %q", sentence, word)
			}
		}
		story = append(story, s)
	}
	return story, nil
}

func (s *step) parseWord(word string) bool {
	switch {
	case word == reader, word == stranger:
		s.user = word
	case word == "fails":
		s.fails = true
	case outcome(word) == served, outcome(word) == refused:
		s.want = outcome(word)
	case slices.Contains(allParts, part(word)):
		s.part = part(word)
	case strings.HasPrefix(word, "host"):
		_, err := fmt.Sscanf(word, "host%d", &s.host)
		return err == nil && s.host >= 0 && s.host < modelHosts
	default:
		_, err := fmt.Sscanf(word, "v%d", &s.version)
		return err == nil && s.version > 0
	}
	return true
}

// String returns the step in the form that parseStory reads.
func (s step) String() string {
	words := []string{s.verb, s.user, string(s.part), string(s.want)}
	if s.version > 0 {
		words = slices.Insert(words, 1, fmt.Sprint("v", s.version))
	}
	if s.host != defaultHost {
		words = append(words, fmt.Sprint("host", s.host))
	}
	if s.fails {
		words = append(words, "fails")
	}
	return strings.Join(strings.Fields(strings.Join(words, " ")), " ")
}

func oneOf[T any](random *rand.Rand, all ...T) T { return all[random.IntN(len(all))] }

// randomFarmStep returns an event that affects all repositories, or false if nothing happens.
func (w *world) randomFarmStep(random *rand.Rand) (step, bool) {
	toggle := oneOf(random, "outage", "outage", "outage", "hang")
	if !w.hasUplink {
		toggle = "uplink"
	}

	s := step{host: defaultHost}
	switch n := random.IntN(100); {
	case n < 15, n < 35 && !w.hasUplink:
		s.verb = toggle
	case n < 65:
		return s, false
	case n < 75:
		s.verb = "wait"
	case n < 80:
		s.verb = "power"
	case n < 86:
		s.verb = oneOf(random, "restart", "drain")
		s.host = oneOf(random, w.runningHosts()...)
	case w.serversOff > 0 && (n < 96 || w.serversOff == servers-1):
		s.verb = "on"
		s.host = oneOf(random, w.off...)
	case n < 89:
		s.verb = "replace"
		s.host = random.IntN(servers)
	default:
		s.verb = "off"
		s.host = oneOf(random, w.runningHosts()[:servers-w.serversOff]...)
	}
	return s, true
}

// randomStep returns a change at the registry, a command, a container or a pull. It returns false if the step is not
// possible.
func (r *repository) randomStep(random *rand.Rand) (step, bool) {
	// Prefer recent versions, which the commands and the tag are most likely to involve.
	number := max(1, len(r.versions)-random.IntN(3))
	v := r.versions[number-1]

	s := step{host: defaultHost}
	switch n := random.IntN(100); {
	case n < 22:
		s.verb = oneOf(random, "push", "push", "push", "revert", "delete", "public", "public", "private", "exclusive")
		if r.tagged == nil && random.IntN(2) == 0 {
			s.verb = "restore"
		}
		if s.verb == "revert" {
			s.version = number
		}
	case n < 50:
		s.verb = oneOf(random, "warm", "warm", "warm", "keep", "pin", "rollback", "block", "rm", "rm")
		switch {
		case s.verb == "keep" && r.isKept:
			s.verb = "unkeep"
		case r.pinned != nil && random.IntN(3) == 0:
			s.verb = "unpin"
		case v.blocked != nil:
			s.verb = "unblock"
		}

		mayHaveVersion := s.verb == "warm" || s.verb == "pin"
		if slices.Contains([]string{"block", "unblock", "rm"}, s.verb) || (mayHaveVersion && random.IntN(3) == 0) {
			s.version = number
		}
		return s, r.farm.hasQuorum() && (s.verb != "rm" || !v.mayBeKept)
	case n < 55:
		s.verb = "run"
		s.version = number
		s.part = oneOf(random, index, manifest)
		s.host = oneOf(random, servers, servers+1)
	default:
		s.verb = "pull"
		s.version = oneOf(random, 0, number)
		s.user = oneOf(random, anonymous, anonymous, anonymous, anonymous, reader, stranger)
		s.host = oneOf(random, r.world.runningHosts()...)
	}
	return s, true
}
