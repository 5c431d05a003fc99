package state

import (
	"fmt"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// maxCommandBytes is the maximum size of an encoded command. It allows for a manifest with 10,000 blobs.
const maxCommandBytes = 1 << 20

// A Command is an entry in the catalog's Raft log.
type Command struct {
	// Time is the leader's clock time when it appended the command. Callers of Catalog.Apply leave it zero.
	Time time.Time
	Do   Action
}

// An Action is a change to the catalog, such as PutTag.
type Action interface {
	// check validates the action's names, digests and sizes.
	check() error
	// fill encodes the action into c.Do.
	fill(c *catalogpb.Command)
	// apply executes the action. If it returns an error, the action is rejected and s is unchanged.
	apply(s *state) error
}

// Check validates the command, returning ErrCommandInvalid, oci.ErrTooLarge or oci.ErrTagInvalid on failure. Conditions
// that depend on the catalog's state are checked when the command is applied.
func (c Command) Check() error {
	if c.Do == nil {
		return fmt.Errorf("%w: no action specified", ErrCommandInvalid)
	}
	return c.Do.check()
}

// Marshal returns the command's deterministic encoding for the Raft log.
func (c Command) Marshal() []byte {
	p := &catalogpb.Command{Time: toNanos(c.Time)}
	if c.Do != nil {
		c.Do.fill(p)
	}
	return marshal(p)
}

// UnmarshalCommand decodes and validates a command. It returns oci.ErrUnsupported if the command requires a newer
// release. For an invalid command, it returns oci.ErrTooLarge, ErrCommandInvalid or a parse error.
func UnmarshalCommand(raw []byte) (Command, error) {
	if len(raw) > maxCommandBytes {
		return Command{}, fmt.Errorf("%w: command size of %d bytes exceeds the limit of %d",
			oci.ErrTooLarge, len(raw), maxCommandBytes)
	}

	p := &catalogpb.Command{}
	if err := proto.Unmarshal(raw, p); err != nil {
		return Command{}, fmt.Errorf("%w: %w", ErrCommandInvalid, err)
	}
	if hasUnknownFields(p.ProtoReflect()) {
		return Command{}, fmt.Errorf("%w: the command requires a newer version of p2pd", oci.ErrUnsupported)
	}

	do, err := actionOf(p)
	if err != nil {
		return Command{}, err
	}

	c := Command{Time: fromNanos(p.GetTime()), Do: do}
	return c, c.Check()
}

// actionOf decodes the action of a command. It returns ErrCommandInvalid if there is none, and a parse error for an
// invalid digest.
func actionOf(p *catalogpb.Command) (Action, error) {
	switch do := p.GetDo().(type) {
	case *catalogpb.Command_PutManifest:
		return readPutManifest(do.PutManifest)
	case *catalogpb.Command_PutTag:
		d, err := readDigest(do.PutTag.GetDigest())
		return PutTag{do.PutTag.GetRepository(), do.PutTag.GetTag(), d}, err
	case *catalogpb.Command_DeleteTag:
		return DeleteTag{do.DeleteTag.GetRepository(), do.DeleteTag.GetTag()}, nil
	case *catalogpb.Command_DeleteManifest:
		d, err := readDigest(do.DeleteManifest.GetDigest())
		return DeleteManifest{do.DeleteManifest.GetRepository(), d}, err
	case *catalogpb.Command_AddRepoLink:
		d, err := readDigest(do.AddRepoLink.GetDigest())
		return AddRepoLink{do.AddRepoLink.GetRepository(), d, do.AddRepoLink.GetSize()}, err
	case *catalogpb.Command_RemoveRepoLink:
		u := do.RemoveRepoLink
		d, err := readDigest(u.GetDigest())
		return RemoveRepoLink{u.GetRepository(), d, u.GetIfUnused(), u.GetIfIndex()}, err
	case *catalogpb.Command_Pin:
		d, err := readDigest(do.Pin.GetDigest())
		return PutPin{do.Pin.GetName(), d, fromNanos(do.Pin.GetUntil())}, err
	case *catalogpb.Command_Unpin:
		return Unpin{do.Unpin.GetName()}, nil
	case *catalogpb.Command_SetSetting:
		return SetSetting{do.SetSetting.GetKey(), do.SetSetting.GetValue()}, nil
	case *catalogpb.Command_SwapSetting:
		return SwapSetting{do.SwapSetting.GetKey(), do.SwapSetting.GetValue(), do.SwapSetting.GetIfIndex()}, nil
	case *catalogpb.Command_Expire:
		return Expire{}, nil
	}

	return nil, fmt.Errorf("%w: no action specified", ErrCommandInvalid)
}

// The following types implement Action. Repository names omit the hosted prefix.
type (
	// PutManifest adds a manifest to a repository and points tags to it. It fails with a *MissingError if a referenced
	// blob or manifest is not in the repository.
	PutManifest struct {
		Repository  string
		Descriptor  oci.Descriptor    // URLs are not stored
		Annotations map[string]string // stored only if Subject is set; used to list referrers
		Subject     oci.Digest        // optional; need not exist in the repository
		Blobs       []oci.Digest      // config and layers, or other manifests
		Optional    []oci.Digest      // layers also available from a URL; need not exist in the repository
		Tags        []string
	}
	// PutTag points a tag to a manifest. It fails with oci.ErrNotFound if the manifest is not in the repository.
	PutTag struct {
		Repository, Tag string
		Digest          oci.Digest
	}
	// DeleteTag deletes a tag. It fails with oci.ErrNotFound if the tag does not exist.
	DeleteTag struct{ Repository, Tag string }
	// DeleteManifest deletes a manifest and its tags, leaving its blobs linked. It fails with oci.ErrNotFound if the
	// manifest does not exist.
	DeleteManifest struct {
		Repository string
		Digest     oci.Digest
	}
	// AddRepoLink links a blob to a repository. If the link already exists, its index and time are refreshed.
	AddRepoLink struct {
		Repository string
		Digest     oci.Digest
		Size       int64
	}
	// RemoveRepoLink removes a blob from a repository. It fails with oci.ErrNotFound if the blob is not linked.
	RemoveRepoLink struct {
		Repository string
		Digest     oci.Digest
		IfUnused   bool   // fail with ErrInUse if a manifest in the repository references the blob
		IfIndex    uint64 // if nonzero, fail with ErrChanged unless the link has this index
	}
	// PutPin pins a name to a digest, replacing any existing pin.
	PutPin struct {
		Name   string
		Digest oci.Digest
		Until  time.Time // zero means no expiry
	}
	// Unpin deletes a pin. It fails with oci.ErrNotFound if the pin does not exist.
	Unpin struct{ Name string }
	// SetSetting stores a value under a key. An empty value deletes the setting.
	SetSetting struct {
		Key   string
		Value []byte
	}
	// SwapSetting is a compare-and-swap version of SetSetting. It fails with ErrChanged unless the setting's index
	// equals IfIndex. Result.Index is the setting's new index.
	SwapSetting struct {
		Key     string
		Value   []byte
		IfIndex uint64 // from Catalog.SettingAt, or 0 if the setting must not exist
	}
	// Expire is a no-op that advances the state's clock, so that pins expire even when there are no other writes.
	Expire struct{}
)

const (
	maxNameBytes    = 512
	maxSettingBytes = 64 << 10
)

// check validates the names, digests and sizes. It returns oci.ErrTooLarge when the encoded command may exceed
// maxCommandBytes.
func (p PutManifest) check() error {
	if err := checkContent(p.Repository, p.Descriptor.Digest); err != nil {
		return err
	}
	if p.Descriptor.Size < 0 {
		return fmt.Errorf("%w: the manifest size is negative", ErrCommandInvalid)
	}

	if err := checkText(p.Descriptor.MediaType, p.Descriptor.ArtifactType); err != nil {
		return err
	}
	for k, v := range p.Annotations {
		if err := checkText(k, v); err != nil {
			return err
		}
	}

	for _, d := range slices.Concat(p.Blobs, p.Optional) {
		if d.IsZero() {
			return fmt.Errorf("%w: a blob has no digest", ErrCommandInvalid)
		}
	}

	for _, t := range p.Tags {
		if err := oci.CheckTag(t); err != nil {
			return err
		}
	}

	if size := p.size(); size > maxCommandBytes {
		return fmt.Errorf("%w: manifest metadata of %d bytes exceeds the limit of %d",
			oci.ErrTooLarge, size, maxCommandBytes)
	}

	return nil
}

// size returns an upper bound on the encoded command's length in bytes.
func (p PutManifest) size() int {
	size := 1024 + len(p.Descriptor.MediaType) + len(p.Descriptor.ArtifactType)
	for _, d := range slices.Concat(p.Blobs, p.Optional) {
		size += len(d.String()) + 4
	}
	for _, t := range p.Tags {
		size += len(t) + 4
	}
	for k, v := range p.Annotations {
		size += len(k) + len(v) + 16
	}
	return size
}

func (p PutTag) check() error {
	if err := oci.CheckTag(p.Tag); err != nil {
		return err
	}
	return checkContent(p.Repository, p.Digest)
}

func (d DeleteTag) check() error {
	if err := oci.CheckTag(d.Tag); err != nil {
		return err
	}
	return checkRepository(d.Repository)
}

func (d DeleteManifest) check() error { return checkContent(d.Repository, d.Digest) }

func (l AddRepoLink) check() error {
	if l.Size < 0 {
		return fmt.Errorf("%w: the blob size is negative", ErrCommandInvalid)
	}
	return checkContent(l.Repository, l.Digest)
}

func (u RemoveRepoLink) check() error { return checkContent(u.Repository, u.Digest) }

func (p PutPin) check() error { return checkNames(p.Name, p.Digest) }

func (u Unpin) check() error { return checkName(u.Name) }

func (s SetSetting) check() error { return checkSetting(s.Key, s.Value) }

func (s SwapSetting) check() error { return checkSetting(s.Key, s.Value) }

// checkSetting returns oci.ErrTooLarge for a value of more than 64 KiB, and ErrCommandInvalid for an invalid key.
func checkSetting(key string, value []byte) error {
	if len(value) > maxSettingBytes {
		return fmt.Errorf("%w: setting size of %d bytes exceeds the limit of %d",
			oci.ErrTooLarge, len(value), maxSettingBytes)
	}
	return checkName(key)
}

func (Expire) check() error { return nil }

// checkName returns ErrCommandInvalid for a name that is empty, too long or not UTF-8.
func checkName(name string) error {
	if name == "" || len(name) > maxNameBytes {
		return fmt.Errorf("%w: the name is empty or too long (%d bytes)", ErrCommandInvalid, len(name))
	}
	return checkText(name)
}

// checkText returns ErrCommandInvalid unless all texts are UTF-8, which protobuf requires.
func checkText(texts ...string) error {
	for _, t := range texts {
		if !utf8.ValidString(t) {
			return fmt.Errorf("%w: %.80q is not valid UTF-8", ErrCommandInvalid, t)
		}
	}
	return nil
}

func checkNames(name string, d oci.Digest) error {
	if d.IsZero() {
		return fmt.Errorf("%w: the digest is missing", ErrCommandInvalid)
	}
	return checkName(name)
}

func checkContent(repository string, d oci.Digest) error {
	if err := checkRepository(repository); err != nil {
		return err
	}
	return checkNames(repository, d)
}

// checkRepository returns ErrCommandInvalid if name is not a valid repository name. Clients would be unable to pull
// from or delete a repository with such a name.
func checkRepository(name string) error {
	if err := oci.CheckPath(name); err != nil {
		return fmt.Errorf("%w: %w", ErrCommandInvalid, err)
	}
	return nil
}

func (p PutManifest) fill(c *catalogpb.Command) {
	m := &Manifest{
		Repository:  p.Repository,
		Descriptor:  p.Descriptor,
		Annotations: p.Annotations,
		Subject:     p.Subject,
		Blobs:       p.Blobs,
	}
	put := &catalogpb.PutManifest{Manifest: m.message(), Tags: p.Tags, Optional: oci.Strings(p.Optional)}
	c.Do = &catalogpb.Command_PutManifest{PutManifest: put}
}

func (p PutTag) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_PutTag{
		PutTag: &catalogpb.PutTag{Repository: p.Repository, Tag: p.Tag, Digest: p.Digest.String()},
	}
}

func (d DeleteTag) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_DeleteTag{DeleteTag: &catalogpb.DeleteTag{Repository: d.Repository, Tag: d.Tag}}
}

func (d DeleteManifest) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_DeleteManifest{
		DeleteManifest: &catalogpb.DeleteManifest{Repository: d.Repository, Digest: d.Digest.String()},
	}
}

func (l AddRepoLink) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_AddRepoLink{
		AddRepoLink: &catalogpb.AddRepoLink{Repository: l.Repository, Digest: l.Digest.String(), Size: l.Size},
	}
}

func (u RemoveRepoLink) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_RemoveRepoLink{RemoveRepoLink: &catalogpb.RemoveRepoLink{
		Repository: u.Repository,
		Digest:     u.Digest.String(),
		IfUnused:   u.IfUnused,
		IfIndex:    u.IfIndex,
	}}
}

func (p PutPin) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_Pin{Pin: &catalogpb.Pin{Name: p.Name, Digest: p.Digest.String(), Until: toNanos(p.Until)}}
}

func (u Unpin) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_Unpin{Unpin: &catalogpb.Unpin{Name: u.Name}}
}

func (s SetSetting) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_SetSetting{SetSetting: &catalogpb.SetSetting{Key: s.Key, Value: s.Value}}
}

func (s SwapSetting) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_SwapSetting{
		SwapSetting: &catalogpb.SwapSetting{Key: s.Key, Value: s.Value, IfIndex: s.IfIndex},
	}
}

func (Expire) fill(c *catalogpb.Command) {
	c.Do = &catalogpb.Command_Expire{Expire: &catalogpb.Expire{}}
}

func readPutManifest(p *catalogpb.PutManifest) (Action, error) {
	m, err := readManifest(p.GetManifest())
	if err != nil {
		return nil, err
	}

	optional, err := oci.ParseDigests(p.GetOptional())
	return PutManifest{
		Repository:  m.Repository,
		Descriptor:  m.Descriptor,
		Annotations: m.Annotations,
		Subject:     m.Subject,
		Blobs:       m.Blobs,
		Optional:    optional,
		Tags:        p.GetTags(),
	}, err
}

// message converts m to the protobuf form used in commands and snapshots.
func (m *Manifest) message() *catalogpb.Manifest {
	return &catalogpb.Manifest{
		Repository:   m.Repository,
		Digest:       m.Descriptor.Digest.String(),
		MediaType:    m.Descriptor.MediaType,
		Size:         m.Descriptor.Size,
		ArtifactType: m.Descriptor.ArtifactType,
		Annotations:  m.Annotations,
		Subject:      m.Subject.String(),
		Blobs:        oci.Strings(m.Blobs),
		Index:        m.Index,
	}
}

func readManifest(p *catalogpb.Manifest) (*Manifest, error) {
	m := &Manifest{Repository: p.GetRepository(), Annotations: p.GetAnnotations(), Index: p.GetIndex()}
	m.Descriptor = oci.Descriptor{MediaType: p.GetMediaType(), Size: p.GetSize(), ArtifactType: p.GetArtifactType()}

	var err error
	if m.Descriptor.Digest, err = oci.ParseDigest(p.GetDigest()); err != nil {
		return nil, err
	}
	if m.Subject, err = readDigest(p.GetSubject()); err != nil {
		return nil, err
	}
	if m.Blobs, err = oci.ParseDigests(p.GetBlobs()); err != nil {
		return nil, err
	}

	return m, nil
}

// readDigest parses a digest. It returns the zero Digest for an empty string.
func readDigest(text string) (d oci.Digest, err error) {
	err = d.UnmarshalText([]byte(text))
	return d, err
}

// toNanos returns t in Unix nanoseconds, or 0 for the zero time.
func toNanos(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return t.UnixNano()
}

// fromNanos is the inverse of toNanos. The result is in UTC.
func fromNanos(n int64) time.Time {
	if n == 0 {
		return time.Time{}
	}
	return time.Unix(0, n).UTC()
}

// marshal encodes m deterministically. It panics if m contains invalid UTF-8, so actions must be validated first.
func marshal(m proto.Message) []byte {
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		panic("catalog: " + err.Error())
	}
	return raw
}

// hasUnknownFields reports whether m or any nested message has unknown protobuf fields.
func hasUnknownFields(m protoreflect.Message) bool {
	if len(m.GetUnknown()) > 0 {
		return true
	}

	found := false
	m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case fd.Message() == nil || fd.IsMap(): // map values are always strings
		case fd.IsList():
			for i := range v.List().Len() {
				found = found || hasUnknownFields(v.List().Get(i).Message())
			}
		default:
			found = hasUnknownFields(v.Message())
		}
		return !found
	})

	return found
}
