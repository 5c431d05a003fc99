package state

import (
	"bytes"
	"cmp"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// A NoteEntry is one entry of a recovery note: what Rebuild needs to restore one manifest and its tags in one repository. The
// note is on disk beside each replica of the manifest, so it may be old. Of two entries about the same tag or manifest, the
// one with the higher log index counts.
type NoteEntry struct {
	Repository  string
	Descriptor  oci.Descriptor // without URLs
	Annotations map[string]string
	Subject     oci.Digest
	Blobs       []NoteBlob // what the manifest lists and the repository has
	// Index is the log index of the command that stored the manifest. A push writes the note before it sends the command;
	// then Index is the last one before the command (Catalog.Index).
	Index uint64
	// Gone says that the command at Index deleted the manifest. Descriptor may then have only the digest.
	Gone bool
	// AsOf is the log index at which Tags was complete: a tag that only older notes have was moved or deleted. It is 0 when
	// Tags has only new tags.
	AsOf uint64
	Tags []NoteTag
}

// A NoteBlob is a blob that a manifest lists, with its size.
type NoteBlob struct {
	Digest oci.Digest
	Size   int64
}

// A NoteTag is a tag of a NoteEntry's manifest.
type NoteTag struct {
	Name string
	// Index is the log index of the command that made the tag point to the manifest, or deleted the tag.
	Index uint64
	// Gone says that the command at Index deleted the tag.
	Gone bool
	// Base says that the entry was written before its command. Index is then the last one before the command, so the entry
	// is newer than all others with this index.
	Base bool
}

// order returns a negative number when t is older than u, a positive one when it is newer, and 0 for equal entries. Both
// are about the same tag.
func (t NoteTag) order(u NoteTag) int {
	return cmp.Or(cmp.Compare(t.Index, u.Index), cmp.Compare(b2i(t.Base), b2i(u.Base)), cmp.Compare(b2i(u.Gone), b2i(t.Gone)))
}

// MergeEntries merges two sets of recovery notes: for each manifest in a repository the newest note counts, with the
// latest claim for each tag. Tags that a newer complete note does not have are dropped. It changes neither argument. The
// result is sorted and does not depend on the order of the arguments.
func MergeEntries(old, later []NoteEntry) []NoteEntry {
	all := make([]NoteEntry, 0, len(old)+len(later))
	for _, c := range slices.Concat(old, later) {
		c.Tags = slices.Clone(c.Tags)
		all = append(all, c)
	}
	return mergeAll(all)
}

// mergeAll sorts notes and merges those about the same manifest in the same repository. It reuses the slice.
func mergeAll(all []NoteEntry) []NoteEntry {
	slices.SortStableFunc(all, func(a, b NoteEntry) int {
		return cmp.Or(cmp.Compare(a.Repository, b.Repository), compare(a.Descriptor.Digest, b.Descriptor.Digest))
	})
	merged := all[:0]
	for i := 0; i < len(all); {
		end := i + 1
		for end < len(all) && all[end].Repository == all[i].Repository && all[end].Descriptor.Digest == all[i].Descriptor.Digest {
			end++
		}
		merged = append(merged, mergeOne(all[i:end]))
		i = end
	}
	return merged
}

// mergeOne merges notes about one manifest in one repository. The result has the newest note's content and, for each tag, the
// latest entry of all notes. Tags that a newer complete list lacks are dropped. If the newest note has only the digest, the
// description comes from an older one. entries must not be empty.
func mergeOne(entries []NoteEntry) NoteEntry {
	best := entries[0]
	for _, c := range entries[1:] {
		if c.newer(best) {
			best, c = c, best
		}
		if !best.described() && c.described() {
			best.Descriptor, best.Annotations, best.Subject, best.Blobs = c.Descriptor, c.Annotations, c.Subject, c.Blobs
		}
		best.AsOf = max(best.AsOf, c.AsOf)
	}
	best.Tags = mergeTags(entries, best.AsOf)
	return best
}

// newer reports whether c is newer than b, an entry about the same manifest. When both have the same index and only b is a
// deletion, c is newer.
func (c NoteEntry) newer(b NoteEntry) bool {
	if c.Index != b.Index || c.Gone != b.Gone {
		return c.Index > b.Index || c.Index == b.Index && b.Gone
	}
	return c.AsOf > b.AsOf
}

// described reports whether c has the manifest's media type or blobs, and not only its digest.
func (c NoteEntry) described() bool { return c.Descriptor.MediaType != "" || len(c.Blobs) > 0 }

// mergeTags returns the newest version of each tag in entries, sorted by name. asOf is the log index of the newest
// complete list of tags. In entries with an older AsOf, mergeTags ignores tags that were set at or before asOf: the
// complete list replaces them. Deletions (Gone) and tags noted before their command (Base) always count.
func mergeTags(entries []NoteEntry, asOf uint64) []NoteTag {
	latest := map[string]NoteTag{}
	for _, c := range entries {
		for _, t := range c.Tags {
			if t.Index <= asOf && c.AsOf < asOf && !t.Base && !t.Gone {
				continue
			}
			if old, ok := latest[t.Name]; !ok || t.order(old) > 0 {
				latest[t.Name] = t
			}
		}
	}
	tags := make([]NoteTag, 0, len(latest))
	for _, t := range latest {
		tags = append(tags, t)
	}
	slices.SortFunc(tags, func(a, b NoteTag) int { return cmp.Compare(a.Name, b.Name) })
	return slices.Clip(tags)
}

// ErrNoteInvalid means that a recovery note is damaged.
var ErrNoteInvalid = errors.New("invalid note")

// MaxNote is the limit for an encoded note, in bytes.
const MaxNote = 1 << 20

// maxIndex is the highest log index that a note may have.
const maxIndex = 1 << 62

// mergeAdded is how many times longer a note is than all that is added to it before MergeNotes merges them.
const mergeAdded = 2

// MergeNotes returns one encoded note with the contents of both. It ignores a note that cannot be decoded. What a short note
// adds to a long one is merged later: otherwise each new tag of a manifest would cost as much as all that it has.
//
// Parts with fields of a later release also stay unchanged in the result, as far as MaxNote has room.
func MergeNotes(old, later []byte) []byte {
	entries, err := DecodeNote(later)
	if err != nil || len(entries) == 0 {
		return old
	}
	unknown := unknownParts(later)
	later = EncodeNote(entries) // without added notes of its own
	if len(unknown) == 0 && fitsUnshared(entries, 8*len(later)) &&
		len(old) <= MaxNote-2*len(later) && mergeAdded*(addedBytes(old)+len(later)) < len(old) {
		return append(slices.Clone(old), marshal(&catalogpb.Note{Added: [][]byte{later}})...) // the encoding of a longer list
	}
	known, err := decodeNote(old)
	if err != nil {
		return addParts(later, unknown)
	}
	return addParts(EncodeNote(append(known, entries...)), append(unknown, unknownParts(old)...))
}

// unknownParts returns the parts of a valid note that have fields of a later release. The parts are the added notes and the
// rest. Each is an encoded note.
func unknownParts(note []byte) [][]byte {
	p := &catalogpb.Note{}
	if proto.Unmarshal(note, p) != nil {
		return nil
	}
	parts := slices.DeleteFunc(p.GetAdded(), func(raw []byte) bool {
		added := &catalogpb.Note{}
		return proto.Unmarshal(raw, added) != nil || !hasUnknownFields(added.ProtoReflect())
	})
	if p.Added = nil; hasUnknownFields(p.ProtoReflect()) {
		parts = append(parts, marshal(p))
	}
	return parts
}

// addParts appends each distinct part to note as an added note. It leaves out those that would make it longer than MaxNote.
func addParts(note []byte, parts [][]byte) []byte {
	slices.SortFunc(parts, bytes.Compare)
	for _, part := range slices.CompactFunc(parts, bytes.Equal) {
		if field := marshal(&catalogpb.Note{Added: [][]byte{part}}); len(note)+len(field) <= MaxNote {
			note = append(note, field...)
		}
	}
	return note
}

// addedBytes returns the size of the notes that MergeNotes has added to a note without merging them. For a damaged note it
// returns MaxNote.
func addedBytes(note []byte) int {
	sum := 0
	for len(note) > 0 {
		field, _, n := protowire.ConsumeField(note)
		if n < 0 {
			return MaxNote
		}
		if field == addedField {
			sum += n
		}
		note = note[n:]
	}
	return sum
}

// addedField is the number of the field Note.added.
const addedField = 3

// EncodeNote encodes entries as a recovery note of at most MaxNote bytes, or returns nil for no entries. It leaves out
// entries and tags (see shorten) when the note would be too long. The order of the entries does not matter.
func EncodeNote(entries []NoteEntry) []byte {
	entries = MergeEntries(entries, nil)
	for len(entries) > 0 {
		if fitsUnshared(entries, maxUnshared) {
			if raw := marshal(noteMessage(entries)); len(raw) <= MaxNote {
				return raw
			}
		}
		entries = shorten(entries)
	}
	return nil
}

// maxUnshared limits the bytes of a note's entries if each had its own description of the manifest. The work to encode them grows
// with this size. Added notes can double it at most.
const maxUnshared = 16 * MaxNote

// fitsUnshared reports whether entries would take at most about limit bytes if they shared nothing.
func fitsUnshared(entries []NoteEntry, limit int) bool {
	for _, c := range entries {
		if limit -= c.unsharedBytes(); limit < 0 {
			return false
		}
	}
	return true
}

// unsharedBytes estimates the size of c's tags and of its description of the manifest.
func (c NoteEntry) unsharedBytes() int {
	n := 64*len(c.Blobs) + len(c.Descriptor.MediaType) + len(c.Descriptor.ArtifactType)
	for k, v := range c.Annotations {
		n += len(k) + len(v) + 8
	}
	for _, t := range c.Tags {
		n += len(t.Name) + 8
	}
	return n
}

// shorten makes a note shorter. Each large entry loses the older half of its tags; when it has none, its annotations; and then it goes.
// An entry is large with more than 64 KiB and more than half of the largest one.
// Without a large entry, dropQuarter chooses entries that go. shorten changes the slice and its elements.
func shorten(entries []NoteEntry) []NoteEntry {
	var rest []NoteEntry
	small, limit := 0, MaxNote/16
	for _, c := range entries {
		limit = max(limit, c.unsharedBytes()/2)
	}
	for _, c := range entries {
		switch {
		case c.unsharedBytes() <= limit:
			small++
		case len(c.Tags) > 0:
			slices.SortStableFunc(c.Tags, func(a, b NoteTag) int { return b.order(a) })
			c.Tags, c.AsOf = c.Tags[:len(c.Tags)/2], 0
		case len(c.Annotations) > 0:
			c.Annotations = nil
		default:
			continue
		}
		rest = append(rest, c)
	}
	if small == len(entries) {
		rest = dropQuarter(rest)
	}
	return mergeAll(rest)
}

// dropQuarter removes entries with at least a quarter of all bytes, and reuses the slice. Deleted entries go first, and then the
// newest under the path with the most bytes. The oldest half of the bytes stays. So a user with the right for "team/*" pushes
// out entries of that team.
func dropQuarter(entries []NoteEntry) []NoteEntry {
	size := func(c NoteEntry) int { return c.unsharedBytes() + len(c.Repository) + 16 }
	total, under := 0, map[string]int{} // bytes by path
	for _, c := range entries {
		total += size(c)
		for _, path := range pathsOf(c.Repository) {
			under[path] += size(c)
		}
	}
	usage := make(map[string][pathDepth]int, len(entries)) // by repository
	for _, c := range entries {
		var sums [pathDepth]int
		for i, path := range pathsOf(c.Repository) {
			sums[i] = under[path]
		}
		usage[c.Repository] = sums
	}
	kept, keptBytes := 0, 0
	keep := func(limit int, order func(a, b NoteEntry) int) {
		slices.SortStableFunc(entries[kept:], func(a, b NoteEntry) int { return cmp.Or(b2i(a.deleted())-b2i(b.deleted()), order(a, b)) })
		for ; kept < len(entries) && keptBytes+size(entries[kept]) <= limit; kept++ {
			keptBytes += size(entries[kept])
		}
	}
	keep(total/2, func(a, b NoteEntry) int { return cmp.Compare(a.Index, b.Index) })
	keep(total/4*3, func(a, b NoteEntry) int {
		x, y := usage[a.Repository], usage[b.Repository]
		return slices.Compare(x[:], y[:])
	})
	return entries[:kept]
}

// pathDepth is how many elements of a repository's name dropQuarter compares. It bounds the work for very deep names.
const pathDepth = 4

// pathsOf returns the first pathDepth paths that lead to a repository, such as "a" and "a/b" for "a/b".
func pathsOf(repository string) (paths []string) {
	for i := 1; i <= len(repository) && len(paths) < pathDepth; i++ {
		if i == len(repository) || repository[i] == '/' {
			paths = append(paths, repository[:i])
		}
	}
	return paths
}

// latest returns the highest log index in c.
func (c NoteEntry) latest() uint64 {
	last := max(c.Index, c.AsOf)
	for _, t := range c.Tags {
		last = max(last, t.Index)
	}
	return last
}

// noteMessage converts merged entries to a note. Entries that list the same blobs share one description of the manifest.
func noteMessage(entries []NoteEntry) *catalogpb.Note {
	note := &catalogpb.Note{}
	places := map[string]uint32{}
	for _, c := range entries {
		m := noteManifest(c)
		key := string(marshal(m))
		at, ok := places[key]
		if !ok {
			at = uint32(len(note.Manifests))
			places[key] = at
			note.Manifests = append(note.Manifests, m)
		}
		p := &catalogpb.NotePlace{Repository: c.Repository, Manifest: at, Index: c.Index, Gone: c.Gone, AsOf: c.AsOf}
		for _, t := range c.Tags {
			p.Tags = append(p.Tags, &catalogpb.NoteTag{Name: t.Name, Index: t.Index, Gone: t.Gone, Base: t.Base})
		}
		note.Places = append(note.Places, p)
	}
	return note
}

// noteManifest returns the part of a note that describes the manifest of c, without its repository and tags.
func noteManifest(c NoteEntry) *catalogpb.NoteManifest {
	m := &catalogpb.NoteManifest{
		Digest: rawDigest(c.Descriptor.Digest), MediaType: c.Descriptor.MediaType, Size: c.Descriptor.Size,
		ArtifactType: c.Descriptor.ArtifactType, Annotations: c.Annotations, Subject: rawDigest(c.Subject),
	}
	for _, b := range c.Blobs {
		m.Blobs = append(m.Blobs, &catalogpb.NoteBlob{Digest: rawDigest(b.Digest), Size: b.Size})
	}
	return m
}

// rawDigest returns the bytes of a digest without its algorithm, which follows from the length. The zero Digest gives
// nil.
func rawDigest(d oci.Digest) []byte {
	raw, _ := hex.DecodeString(d.Hex()) // it was parsed
	return raw
}

// readRawDigest parses what rawDigest returned. It fails unless raw has 32 or 64 bytes.
func readRawDigest(raw []byte) (oci.Digest, error) {
	algorithm := oci.SHA256
	if len(raw) == 64 {
		algorithm = oci.SHA512
	}
	return oci.ParseDigest(algorithm + ":" + hex.EncodeToString(raw))
}

// DecodeNote decodes a recovery note. An empty note has no entries. The caller must not change the entries. The error is
// oci.ErrTooLarge for a note longer than MaxNote, and ErrNoteInvalid for a damaged one.
func DecodeNote(note []byte) ([]NoteEntry, error) {
	entries, err := decodeNote(note)
	if err != nil {
		return nil, err
	}
	return mergeAll(entries), nil
}

// decodeNote returns the entries of a recovery note and of the notes appended to it, without merging them. The error is
// oci.ErrTooLarge for a note longer than MaxNote, and ErrNoteInvalid for a damaged one.
func decodeNote(note []byte) ([]NoteEntry, error) {
	if len(note) > MaxNote {
		return nil, fmt.Errorf("%w: note of %d bytes, the limit is %d", oci.ErrTooLarge, len(note), MaxNote)
	}
	p := &catalogpb.Note{}
	if err := proto.Unmarshal(note, p); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNoteInvalid, err)
	}
	entries, err := readNote(p)
	for _, added := range p.GetAdded() {
		later := &catalogpb.Note{}
		if err := proto.Unmarshal(added, later); err != nil {
			return nil, fmt.Errorf("%w: %w", ErrNoteInvalid, err)
		}
		more, laterErr := readNote(later)
		entries, err = append(entries, more...), cmp.Or(err, laterErr)
	}
	if !fitsUnshared(entries, 2*maxUnshared) {
		return nil, fmt.Errorf("%w: note with too many repositories for its manifest", oci.ErrTooLarge)
	}
	return entries, err
}

// readNote decodes one entry for each manifest and repository in p, without merging them. It ignores p.Added. It fails with
// ErrNoteInvalid when an entry is invalid.
func readNote(p *catalogpb.Note) ([]NoteEntry, error) {
	manifests := make([]NoteEntry, len(p.GetManifests()))
	for i, m := range p.GetManifests() {
		var err error
		if manifests[i], err = readNoteManifest(m); err != nil {
			return nil, fmt.Errorf("%w: manifest %d: %w", ErrNoteInvalid, i, err)
		}
	}
	entries := make([]NoteEntry, 0, len(p.GetPlaces()))
	for i, place := range p.GetPlaces() {
		if int64(place.GetManifest()) >= int64(len(manifests)) {
			return nil, fmt.Errorf("%w: place %d has manifest %d of %d", ErrNoteInvalid, i, place.GetManifest(), len(manifests))
		}
		c, err := readNotePlace(manifests[place.GetManifest()], place)
		if err != nil {
			return nil, fmt.Errorf("%w: place %d: %w", ErrNoteInvalid, i, err)
		}
		entries = append(entries, c)
	}
	return entries, nil
}

// readNoteManifest decodes the part of a note that describes one manifest. The repository, the index and the tags are
// still missing in the result. It fails on an invalid digest or a negative size.
func readNoteManifest(m *catalogpb.NoteManifest) (c NoteEntry, err error) {
	if c.Descriptor.Digest, err = readRawDigest(m.GetDigest()); err != nil {
		return c, err
	}
	if len(m.GetSubject()) > 0 {
		if c.Subject, err = readRawDigest(m.GetSubject()); err != nil {
			return c, err
		}
	}
	if m.GetSize() < 0 {
		return c, fmt.Errorf("it has %d bytes", m.GetSize())
	}
	c.Descriptor.MediaType, c.Descriptor.Size, c.Descriptor.ArtifactType = m.GetMediaType(), m.GetSize(), m.GetArtifactType()
	if len(m.GetAnnotations()) > 0 {
		c.Annotations = m.GetAnnotations()
	}
	for _, b := range m.GetBlobs() {
		d, err := readRawDigest(b.GetDigest())
		if err != nil {
			return c, err
		}
		if b.GetSize() < 0 {
			return c, fmt.Errorf("its blob %s has %d bytes", d, b.GetSize())
		}
		c.Blobs = append(c.Blobs, NoteBlob{d, b.GetSize()})
	}
	return c, nil
}

// readNotePlace returns a copy of m with the repository, the index and the tags from p. It fails when one of them is
// invalid.
func readNotePlace(m NoteEntry, p *catalogpb.NotePlace) (NoteEntry, error) {
	m.Repository, m.Index, m.Gone, m.AsOf = p.GetRepository(), p.GetIndex(), p.GetGone(), p.GetAsOf()
	if err := checkName(m.Repository); err != nil {
		return m, err
	}
	if m.Index > maxIndex || m.AsOf > maxIndex {
		return m, fmt.Errorf("index %d as of %d", m.Index, m.AsOf)
	}
	for _, t := range p.GetTags() {
		if t.GetIndex() > maxIndex {
			return m, fmt.Errorf("tag %s at %d", t.GetName(), t.GetIndex())
		}
		if err := oci.CheckTag(t.GetName()); err != nil {
			return m, err
		}
		m.Tags = append(m.Tags, NoteTag{Name: t.GetName(), Index: t.GetIndex(), Gone: t.GetGone(), Base: t.GetBase()})
	}
	return m, nil
}
