package hostedmodel

import (
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
)

// A step is one event in a story. The package comment lists the verbs and their arguments.
type step struct {
	verb    string
	tag     string
	image   string
	options []string
}

// The options of a step.
const (
	multi   = "multi"
	onBase  = "onbase"
	replace = "replace"
	repair  = "repair"
	apart   = "apart"
	large   = "large"
	crash   = "crash"
)

func (s step) has(option string) bool { return slices.Contains(s.options, option) }

// String returns the step in the form that parseStory reads.
func (s step) String() string {
	words := append([]string{s.verb, s.tag, s.image}, s.options...)
	return strings.Join(strings.Fields(strings.Join(words, " ")), " ")
}

var imageName = regexp.MustCompile(`^[vb]\d+$`)

func parseStory(text string) ([]step, error) {
	var story []step
	for sentence := range strings.SplitSeq(text, ";") {
		words := strings.Fields(sentence)
		if len(words) == 0 {
			continue
		}

		s := step{verb: words[0]}
		for _, word := range words[1:] {
			switch {
			case slices.Contains([]string{multi, onBase, replace, repair, apart, large, crash}, word):
				s.options = append(s.options, word)
			case imageName.MatchString(word):
				s.image = word
			case s.tag == "":
				s.tag = word
			default:
				return nil, fmt.Errorf("step %q: unknown word %q", sentence, word)
			}
		}
		story = append(story, s)
	}
	return story, nil
}

// storyLength is the minimum number of steps in a random story.
const storyLength = 36

// An author writes a random story. It never looks at the farm, so a seed yields the same story for every version of
// Pullonce, and the farm refuses some of the commands.
type author struct {
	random *rand.Rand
	story  []step
	hosted []string // names of the hosted images so far
	bases  []string // names of the base images so far
}

// randomStory returns the story for a seed. Each story omits some kinds of steps, so that the remaining kinds occur
// often enough to build on each other.
func randomStory(seed uint64) []step {
	a := &author{random: rand.New(rand.NewPCG(seed, 0))}
	kinds := []struct {
		weight int
		write  func()
	}{
		{4, func() { a.push(a.tag()) }},
		{3, a.pushByDigest},
		{4, a.release},
		{2, a.changeBase},
		{1, func() { a.add("sign", "", a.recent(a.hosted)) }},
		{2, a.signApart},
		{2, a.discard},
		{1, func() { a.add("retag", a.tag(), a.recent(a.hosted)) }},
		{2, func() { a.add("deploy", a.tag(), a.recent(a.hosted)) }},
		{2, func() { a.add("unpin", a.anyTag(), "") }},
		{2, func() { a.add("rollback", a.anyTag(), "") }},
		{1, func() { a.addForTagOrImage("keep") }},
		{1, func() { a.add("block", "", a.anyImage()) }},
		{2, func() { a.addForTagOrImage("rm") }},
		{1, func() { a.add("import", a.tag(), a.newImage(), a.sometimes(multi, replace)...) }},
		{1, func() { a.add("run", "", a.anyImage()) }},
		{2, func() { a.add("prune", "", "") }},
		{1, func() { a.add("restore", "", "", a.importOptions()...) }},
		{1, a.repair},
	}

	var choices []func()
	for len(choices) == 0 {
		for _, kind := range kinds {
			if !a.oneIn(3) {
				choices = append(choices, slices.Repeat([]func(){kind.write}, kind.weight)...)
			}
		}
	}

	a.push("latest")
	for len(a.story) < storyLength {
		choices[a.random.IntN(len(choices))]()
	}

	// Every story ends with both steps that the properties are mainly about.
	last := []step{{verb: "prune"}, {verb: "restore", options: a.importOptions()}}
	if a.oneIn(2) {
		slices.Reverse(last)
	}
	a.addDeletions()
	a.addFaults(seed)
	a.addBackups(seed)
	return append(a.story, last...)
}

// addFaults inserts read errors and damage into the story. Every third story has three servers.
func (a *author) addFaults(seed uint64) {
	insert := func(from int, s step) int {
		at := from + a.random.IntN(len(a.story)-from+1)
		a.story = slices.Insert(a.story, at, s)
		return at
	}
	insert(1, step{verb: "readerrors"})

	// Damage follows its push closely, before the image is likely to be removed.
	image := a.newImage()
	options := a.sometimes(multi)
	if seed%3 == 0 && !a.oneIn(4) {
		options = []string{large}
	}
	at := insert(1, step{"push", archiveTag, image, options})
	at = min(at+1+a.random.IntN(3), len(a.story))
	a.story = slices.Insert(a.story, at, step{"damage", "", image, a.sometimes(repair)})

	if seed%3 == 0 {
		a.story = slices.Insert(a.story, 0, step{verb: "servers"})
	}
}

func (a *author) add(verb, tag, image string, options ...string) {
	a.story = append(a.story, step{verb, tag, image, options})
}

func (a *author) addForTagOrImage(verb string) {
	if a.oneIn(3) {
		a.add(verb, a.anyTag(), "")
		return
	}
	a.add(verb, "", a.anyImage())
}

// push pushes a new image, and returns its name.
func (a *author) push(tag string) string {
	options := a.sometimes(multi, onBase)
	if slices.Contains(options, onBase) && len(a.bases) == 0 {
		a.add("deploy", baseTag, a.newBase())
	}

	image := a.newImage()
	a.add("push", tag, image, options...)
	return image
}

// pushByDigest often writes the image's signature tag twice, as a pipeline with two attestations does.
func (a *author) pushByDigest() {
	image := a.push("")
	if a.oneIn(2) {
		a.add("sign", "", image)
		a.add("sign", "", image)
	}
}

// signApart signs a new release or an existing image.
func (a *author) signApart() {
	if a.oneIn(2) {
		a.add("sign", "", a.push(archiveTag), apart)
		return
	}
	a.add("sign", "", a.anyImage(), apart)
}

// discard pushes a faulty version of a tag and removes it, which also deletes the tag.
func (a *author) discard() {
	a.add("rm", "", a.push(a.tag()))
	if a.oneIn(2) {
		a.add("prune", "", "")
	}
}

// repair imports an archive that is out of date.
func (a *author) repair() {
	a.add("backup", "", "")
	a.addForTagOrImage("rm")
	a.push(a.tag())
	a.add("repair", "", "")
}

// importOptions returns the options for a restore. Both backup files are saved together, so the result is the same.
func (a *author) importOptions() []string {
	return [][]string{nil, {replace}, {repair}}[a.random.IntN(3)]
}

// release publishes a version by pushing it to latest, or by pushing a build and promoting it to stable. Some versions
// turn out to be bad, and are blocked.
func (a *author) release() {
	if a.oneIn(3) {
		if image := a.push("latest"); a.oneIn(2) {
			a.add("block", "", image)
		}
		return
	}

	image := a.push(fmt.Sprint("build-", len(a.hosted)+1))
	a.add("deploy", "stable", image)
	if a.oneIn(4) {
		a.add("rollback", "stable", "")
		a.add("block", "", image)
	}
}

// changeBase switches the base tag to a new image from Docker Hub or an archive, or back to an earlier image.
func (a *author) changeBase() {
	switch {
	case len(a.bases) > 0 && a.oneIn(4):
		a.add("deploy", baseTag, a.recent(a.bases))
	case a.oneIn(2):
		a.add("deploy", baseTag, a.newBase())
	default:
		a.add("import", baseTag, a.newBase(), replace)
	}
}

func (a *author) newImage() string {
	a.hosted = append(a.hosted, fmt.Sprint("v", len(a.hosted)+1))
	return a.hosted[len(a.hosted)-1]
}

func (a *author) newBase() string {
	a.bases = append(a.bases, fmt.Sprint("b", len(a.bases)+1))
	return a.bases[len(a.bases)-1]
}

// tag returns a hosted tag.
func (a *author) tag() string {
	tags := []string{"latest", "latest", "latest", "stable", "stable", archiveTag}
	return tags[a.random.IntN(len(tags))]
}

func (a *author) anyTag() string {
	if len(a.bases) > 0 && a.oneIn(4) {
		return baseTag
	}
	return a.tag()
}

func (a *author) anyImage() string {
	if len(a.bases) > 0 && a.oneIn(4) {
		return a.recent(a.bases)
	}
	return a.recent(a.hosted)
}

// recent returns one of the last four images, because older images have often been pruned.
func (a *author) recent(images []string) string {
	return images[len(images)-1-a.random.IntN(min(4, len(images)))]
}

// sometimes returns a random subset of the options.
func (a *author) sometimes(options ...string) []string {
	return slices.DeleteFunc(options, func(string) bool { return !a.oneIn(3) })
}

func (a *author) oneIn(n int) bool { return a.random.IntN(n) == 0 }
