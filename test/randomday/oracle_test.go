package randomday

import (
	"maps"
	"slices"
	"time"
)

// This file is the oracle of the model test. It describes what a pull may return, given the events in a repository's
// story. Read it together with "When a registry fails" and "Commands and registry changes" in docs/failures.md. Each
// exception is marked with the situation that describes it on that page.

// An outcome is what must happen to a request for one part of an image.
type outcome string

const (
	served  outcome = "served"
	refused outcome = "refused"
	either  outcome = "served or refused"
)

// verdict returns the outcome of a pull's request for one part of v. The first rule that applies decides.
func (m *model) verdict(pull step, v *version, p part) outcome {
	user := pull.user
	byDigest := pull.version > 0 || m.pinned != nil

	switch {
	case slices.Contains(v.blocked, p):
		return refused
	// Exception: a repository has just become public.
	case m.farm.hasUplink && byDigest && user == anonymous && m.wasJustOpened():
		return either
	case m.farm.hasUplink && m.mayRead(user):
		return served
	case !m.mayRead(user) && !m.isExposed(v, p):
		return refused
	case v.available:
		return served
	}
	return either
}

// tagAnswers returns the versions to which the tag may resolve. The result contains nil if the tag may be refused. A
// tag that resolves to a version is then subject to that version's verdict.
func (m *model) tagAnswers(user string) versionSet {
	switch {
	case m.pinned != nil:
		return only(m.pinned)
	case m.farm.hasUplink && m.mayRead(user):
		return only(m.tagged)
	case m.farm.hasUplink:
		return only(nil)
	case user == reader:
		return m.lastSeen.with(m.seenWithCredentials)
	}
	return m.lastSeen
}

// isOpen reports whether the repository is public or shared.
func (m *model) isOpen() bool {
	return m.visibility == public || (m.isShared && m.visibility == private)
}

func (m *model) wasJustOpened() bool { return m.isOpen() && time.Since(m.lastClosed) < time.Minute }

func (m *model) mayRead(user string) bool { return m.isOpen() || user == reader }

// isExposed reports whether the farm may remember a part of v as public or shared.
func (m *model) isExposed(v *version, p part) bool {
	hasExposedBlobs := func(v *version) bool { return v.exposed || v.hasUnlistedBlobs }
	switch p {
	case index, manifest:
		return v.exposed
	case baseLayer:
		return m.baseStaysShared || slices.ContainsFunc(m.versions, hasExposedBlobs)
	}
	return hasExposedBlobs(v)
}

// A model holds the state of one repository at the registry, and what the farm may know about it.
type model struct {
	farm     *conditions
	isShared bool // the farm's configuration lists the repository as shared

	visibility visibility
	lastClosed time.Time // when the repository was last neither public nor shared
	versions   []*version
	tagged     *version // nil if the tag does not exist

	pinned     *version
	isKept     bool // the tag has a keep rule
	owesLookup bool // a pin has ended, and the leader may still have to look up the tag
	mayLackJob bool // a block may have deleted the keep rule's job, which a later poll creates again

	// lastSeen holds the candidates for the last answer that the farm received for the tag. It has several elements if
	// the model cannot know whether the farm saw a change.
	lastSeen            versionSet
	seenWithCredentials versionSet // answers that apply only to clients with credentials

	baseStaysShared bool // see removed
	hasMixedLinks   bool // some hosts may remember a part as public while others have marked it as private
}

// conditions describes the faults that affect all repositories.
type conditions struct {
	hasUplink  bool
	serversOff int
}

func (c *conditions) hasQuorum() bool { return c.serversOff <= servers/2 }

// A visibility specifies who may read a repository at the registry.
type visibility string

const (
	public    visibility = "public"
	private   visibility = "private"   // the farm's credentials and the reader's
	exclusive visibility = "exclusive" // only the reader's credentials
)

// A version is one image in a repository.
type version struct {
	image

	blocked   []part
	exposed   bool // it has been public or shared with the uplink up, since it was pushed or removed
	available bool // the farm has all its parts, and knows that they are public or shared
	warm      bool // a warm-up job protects it
	mayBeKept bool // the keep rule may point to it
	isRunning bool // a host reports a container, so the servers may fetch it at any time

	hasManifest      bool // the farm has cached the manifest that lists its blobs
	hasUnlistedBlobs bool // the farm has cached its blobs as public, possibly without that manifest
	predatesServer   bool // it was pushed before a server was replaced, which may therefore lack its manifests
}

// A versionSet is a set of answers for a tag. The element nil stands for a denial, or for no answer.
type versionSet map[*version]bool

func only(v *version) versionSet { return versionSet{v: true} }

func (s versionSet) with(other versionSet) versionSet {
	union := versionSet{}
	maps.Copy(union, s)
	maps.Copy(union, other)
	return union
}

// The remaining methods update the model after an event.

// visibilityChanged records a change of the repository's visibility at the registry.
func (m *model) visibilityChanged(v visibility) {
	if !m.isOpen() {
		m.lastClosed = time.Now()
	}
	m.visibility = v
}

// timePassed accounts for what the farm may have done in the background.
func (m *model) timePassed() {
	if !m.farm.hasUplink {
		return
	}

	for _, v := range m.versions {
		v.exposed = v.exposed || m.isOpen()
		// Exception: the farm lost access to a shared repository.
		v.available = v.available && (m.isOpen() || !m.isShared)
	}

	if m.isKept {
		m.mayHavePolled()
	}
	if m.owesLookup && m.pinned == nil {
		m.mayHaveSeenTag()
	}

	isWanted := func(v *version) bool { return v.warm || v.isRunning }
	if m.isKept || m.pinned != nil || slices.ContainsFunc(m.versions, isWanted) {
		m.farmMayHaveRead()
	}
}

func (m *model) keepTarget() *version {
	if m.pinned != nil {
		return m.pinned
	}
	return m.tagged
}

// mayHavePolled records that the keep rule may have polled the tag.
func (m *model) mayHavePolled() {
	target := m.keepTarget()
	if m.pinned == nil {
		m.mayHaveSeenTag()
	}
	if target != nil {
		target.mayBeKept = true
	}
}

// polled records that the leader has had time to poll the tag, and that a keep rule has preloaded the result.
func (m *model) polled() {
	if m.pinned != nil || !m.farm.hasUplink || !m.farm.hasQuorum() {
		return
	}

	m.owesLookup = false
	if !m.isKept {
		return
	}

	m.sawPoll()
	if !m.isOpen() || m.tagged == nil || m.tagged.blocked != nil {
		return
	}

	for _, v := range m.versions {
		v.mayBeKept = v == m.tagged
	}
	m.mayLackJob = false
	m.tagged.available = m.tagged.available || m.seenWithCredentials == nil
}

// sawPoll records that a keep rule or a command has looked up the tag.
func (m *model) sawPoll() {
	m.sawTag()
	if m.seenWithCredentials != nil { // exception: a repository was private at some point
		m.lastSeen[nil] = true
	}
}

// sawTag records that the farm asked the registry for the tag on behalf of all clients.
func (m *model) sawTag() {
	m.lastSeen = only(m.tagged)
	if !m.isOpen() {
		m.lastSeen = only(nil)
	}
}

// sawTagWithCredentials records that the farm asked the registry for a private or deleted tag on behalf of the reader.
func (m *model) sawTagWithCredentials() {
	m.lastSeen = only(nil)
	if m.tagged != nil { // exception: a private tag was deleted
		m.seenWithCredentials = only(m.tagged)
	}
}

// mayHaveSeenTag records that a command may have asked for the tag.
func (m *model) mayHaveSeenTag() {
	if m.isOpen() {
		m.lastSeen = m.lastSeen.with(only(m.tagged))
	} else {
		m.lastSeen = m.lastSeen.with(only(nil))
	}
}

// farmMayHaveRead records that the farm may have used its own credentials.
func (m *model) farmMayHaveRead() {
	if m.visibility == private {
		m.credentialsMayHaveRead()
	}
}

// credentialsMayHaveRead records that the farm may have marked parts as private
// (exception: a repository was private at some point).
func (m *model) credentialsMayHaveRead() {
	if m.isOpen() || !m.farm.hasUplink {
		return
	}

	m.seenWithCredentials = m.seenWithCredentials.with(versionSet{nil: true, m.tagged: true})
	for _, v := range m.versions {
		v.available = false
		m.hasMixedLinks = m.hasMixedLinks || v.exposed
	}
}

// servedPart records that a client received one part of v.
func (m *model) servedPart(v *version, p part) {
	v.hasManifest = v.hasManifest || p == manifest
	if p != index && v.exposed && !v.hasManifest { // exception: a removed image had no cached manifest
		v.hasUnlistedBlobs = true
	}
}

// pulled records a pull. complete is the version of which an agent received every part, or nil.
func (m *model) pulled(byTag bool, user string, complete *version) {
	if !m.farm.hasUplink {
		return
	}

	switch {
	case !byTag || m.pinned != nil:
	case user == reader && (!m.isOpen() || m.tagged == nil):
		m.sawTagWithCredentials()
	default:
		m.sawTag()
	}

	if user == reader {
		m.credentialsMayHaveRead()
	}

	mayStayPrivate := m.hasMixedLinks || (user != anonymous && m.seenWithCredentials != nil)
	if complete != nil && m.isOpen() && !mayStayPrivate {
		complete.available = true
	}
}

// warmed records that all running hosts have preloaded v.
func (m *model) warmed(v *version, byTag bool) {
	v.warm = true
	v.hasManifest = true
	v.available = v.available || (m.farm.hasUplink && m.isOpen())

	switch {
	case !byTag:
	case m.isOpen() && m.pinned == nil:
		m.sawTag()
	default:
		m.mayHaveSeenTag()
	}
}

// pinnedTo records that the tag was pinned to v.
func (m *model) pinnedTo(v *version) {
	if m.pinned != nil && m.pinned != v {
		m.pinned.warm = false
	}
	m.pinned = v
	m.lastSeen = m.lastSeen.with(only(nil)) // exception: a pin has ended
	if m.farm.hasUplink && v == m.tagged {
		m.mayHaveSeenTag()
	}

	v.available = v.available || (m.farm.hasUplink && m.isOpen())
	v.mayBeKept = v.mayBeKept || m.isKept
}

// unpinned records that the pin was removed. The command then looks up the tag.
func (m *model) unpinned() {
	m.pinned = nil
	m.owesLookup = true
	if m.farm.hasUplink {
		m.sawPoll()
	}
}

// unkept records that the keep rule was removed.
func (m *model) unkept() {
	m.isKept = false
	for _, v := range m.versions {
		v.mayBeKept = false
	}
}

// blocked records that v was blocked. An incomplete block could not read the index.
func (m *model) blocked(v *version, incomplete bool) {
	v.blocked = []part{index, manifest}
	if incomplete {
		v.blocked = []part{index}
	}

	v.warm = false
	if m.pinned == v {
		m.pinned = nil
		m.owesLookup = true
	}
	if v.mayBeKept {
		m.mayLackJob = true
	}
}

// removed records that v was removed. Hosts that are off remove it when they return.
func (m *model) removed(v *version) {
	v.available = false
	v.warm = false
	v.exposed = false
	v.hasUnlistedBlobs = v.hasUnlistedBlobs && !v.hasManifest
	v.hasManifest = false

	if m.lastSeen[v] {
		m.lastSeen[nil] = true
	}

	// Exception: an image was removed from a shared repository.
	m.baseStaysShared = m.baseStaysShared || (m.isShared && len(m.versions) > 1)

	// Exception: a removed image shared a layer.
	canRecheck := m.farm.hasUplink && m.isOpen() && m.farm.serversOff == 0
	for _, other := range m.versions {
		isRechecked := canRecheck && !other.predatesServer
		other.available = other.available && (isRechecked || m.isProtected(other))
	}
}

// serverReplaced records that a server was replaced by one with an empty disk.
func (m *model) serverReplaced() {
	for _, v := range m.versions {
		v.predatesServer = true
	}
}

// isProtected reports whether the hosts certainly protect v from eviction.
func (m *model) isProtected(v *version) bool {
	hasKeepJob := m.isOnlyKept(v) && !m.mayLackJob
	return v.warm || v == m.pinned || hasKeepJob
}

// isOnlyKept reports whether v is the only version to which the keep rule may point.
func (m *model) isOnlyKept(v *version) bool {
	isRival := func(other *version) bool { return other != v && other.mayBeKept }
	return v.mayBeKept && !slices.ContainsFunc(m.versions, isRival)
}
