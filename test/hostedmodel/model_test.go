package hostedmodel

import (
	"cmp"
	"flag"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/testfarm"
)

var (
	firstSeed = flag.Uint64("first", 1, "first random seed to run")
	lastSeed  = flag.Uint64("seeds", 2, "last random seed to run")
	onlySeed  = flag.Uint64("seed", 0, "run only this random seed")
	storyFlag = flag.String("story", "", "story for TestStoryFlag, in the form STEP; STEP")
)

// Pushes, deployments, clean-ups and restores in random order must have the properties in the package comment.
func TestRandomStories(t *testing.T) {
	for seed := cmp.Or(*onlySeed, *firstSeed); seed <= cmp.Or(*onlySeed, *lastSeed); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) { runStory(t, seed, randomStory(seed)) })
	}
}

// TestStoryFlag runs the story in the -story flag.
func TestStoryFlag(t *testing.T) {
	if *storyFlag == "" {
		t.Skip("no -story flag")
	}
	story, err := parseStory(*storyFlag)
	testfarm.NoError(t, err)
	runStory(t, *onlySeed, story)
}

// runStory performs and checks each step, until a check fails. The seed determines the node IDs.
func runStory(t *testing.T, seed uint64, story []step) {
	testfarm.TestFor(t, 12*time.Hour, func(t *testing.T) {
		var told, transcript []string
		defer func() {
			t.Logf("story of seed %d:\n%s", seed, strings.Join(transcript, "\n"))
			if t.Failed() {
				t.Logf("the last step failed; to replay the story, run:\n"+
					"go test ./test/hostedmodel -run StoryFlag -seed %d -story '%s'", seed, strings.Join(told, "; "))
			}
		}()

		w := startWorld(t, seed, story)
		before := w.observe()
		for i, s := range story {
			told = append(told, s.String())
			transcript = append(transcript, fmt.Sprintf("%2d. %s", i+1, s))

			refusal := w.perform(s, before)
			if refusal != nil {
				transcript[i] += " (refused: " + w.withImageNames(refusal.Error()) + ")"
			}
			time.Sleep(stepTime)

			after := w.observe()
			w.check(s, refusal, before, after)
			if t.Failed() {
				return
			}
			w.remember(s, refusal, before, after)
			before = after
		}
	})
}
