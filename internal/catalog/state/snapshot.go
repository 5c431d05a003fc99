package state

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"
	"maps"
	"slices"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Persist implements raft.FSMSnapshot. It writes the state to sink and closes the sink. On error, it cancels the sink
// instead.
func (v View) Persist(sink raft.SnapshotSink) error {
	if _, err := v.WriteTo(sink); err != nil {
		_ = sink.Cancel()
		return err
	}
	return sink.Close()
}

// Release implements raft.FSMSnapshot. It does nothing, because a View holds no resources.
func (View) Release() {}

// snapshotMagic is the signature at the start of a snapshot. Its last byte is the format version. The signature is
// followed by:
//
//   - a header record and the data records, each prefixed with its length as a varint
//   - a zero length, which marks the end of the records
//   - the SHA-256 checksum of all preceding bytes
const snapshotMagic = "p2pcatl\x01"

// WriteTo writes the state as a deterministic snapshot with a checksum, and returns the number of bytes written.
func (v View) WriteTo(w io.Writer) (int64, error) {
	out := newRecordWriter(w)
	out.write([]byte(snapshotMagic))
	v.s.records(out.record)
	out.write([]byte{0})
	out.write(out.sum.Sum(nil))

	if out.err == nil {
		out.err = out.w.Flush()
	}
	if out.err != nil {
		return out.n, fmt.Errorf("write catalog snapshot: %w", out.err)
	}
	return out.n, nil
}

// A recordWriter writes a snapshot and computes its checksum. After the first error, all writes are no-ops.
type recordWriter struct {
	w   *bufio.Writer
	sum hash.Hash
	n   int64
	err error
}

func newRecordWriter(w io.Writer) *recordWriter {
	return &recordWriter{w: bufio.NewWriterSize(w, 64<<10), sum: sha256.New()}
}

func (o *recordWriter) write(data []byte) {
	if o.err != nil {
		return
	}
	_, _ = o.sum.Write(data)
	n, err := o.w.Write(data)
	o.n += int64(n)
	o.err = err
}

// record writes a length-prefixed record and reports whether it succeeded.
func (o *recordWriter) record(r *catalogpb.Record) bool {
	raw := marshal(r)
	o.write(binary.AppendUvarint(nil, uint64(len(raw))))
	o.write(raw)
	return o.err == nil
}

// records yields the state's snapshot records in the order that the load method requires. Derived indexes are omitted
// and rebuilt during loading.
func (s *state) records(yield func(*catalogpb.Record) bool) {
	head := &catalogpb.Head{Index: s.index, Time: s.clock, Written: s.written}
	_ = yield(&catalogpb.Record{Record: &catalogpb.Record_Head{Head: head}}) &&
		s.repoLinks.each(yield, repoLinkItem.record) &&
		s.manifests.each(yield, manifestItem.record) &&
		s.tags.each(yield, tagItem.record) &&
		s.pins.each(yield, pinItem.record) &&
		s.settings.each(yield, settingItem.record) &&
		s.attachmentRecords(yield)
}

// attachmentRecords yields the attachment in record-sized chunks. It returns false if yield returns false.
func (s *state) attachmentRecords(yield func(*catalogpb.Record) bool) bool {
	for part := range slices.Chunk(s.attachment, maxCommandBytes) {
		if !yield(&catalogpb.Record{Record: &catalogpb.Record_Attachment{Attachment: part}}) {
			return false
		}
	}
	return true
}

// each converts every item to a record and yields it, skipping nil records. It returns false if yield returns false.
func (t tree[T]) each(yield func(*catalogpb.Record) bool, record func(T) *catalogpb.Record) bool {
	for item := range t.all() {
		if r := record(item); r != nil && !yield(r) {
			return false
		}
	}
	return true
}

// record returns the snapshot record for l, or nil if the blob is not linked.
func (l repoLinkItem) record() *catalogpb.Record {
	if l.index == 0 { // the item is only a use count, which is rebuilt on load
		return nil
	}

	return &catalogpb.Record{Record: &catalogpb.Record_RepoLink{RepoLink: &catalogpb.RepoLink{
		Repository: l.repository,
		Digest:     l.digest.String(),
		Size:       l.size,
		Index:      l.index,
		Time:       l.time,
	}}}
}

func (m manifestItem) record() *catalogpb.Record {
	return &catalogpb.Record{Record: &catalogpb.Record_Manifest{Manifest: m.message()}}
}

func (t tagItem) record() *catalogpb.Record {
	return &catalogpb.Record{Record: &catalogpb.Record_Tag{Tag: &catalogpb.Tag{
		Repository: t.repository,
		Tag:        t.tag,
		Digest:     t.digest.String(),
		Index:      t.index,
	}}}
}

func (p pinItem) record() *catalogpb.Record {
	return &catalogpb.Record{Record: &catalogpb.Record_Pin{Pin: &catalogpb.Pin{
		Name:   p.name,
		Digest: p.digest.String(),
		Until:  p.until,
	}}}
}

func (c settingItem) record() *catalogpb.Record {
	return &catalogpb.Record{
		Record: &catalogpb.Record_Setting{Setting: &catalogpb.Setting{Key: c.key, Value: c.value, Index: c.index}},
	}
}

// maxRecordBytes is the maximum record size: the largest command plus encoding overhead.
const maxRecordBytes = maxCommandBytes + 4096

// ErrSnapshotInvalid means that the data is corrupt or is not a catalog snapshot.
var ErrSnapshotInvalid = errors.New("invalid catalog snapshot")

// ReadSnapshot reads a snapshot written by View.WriteTo, consuming r until EOF. It returns ErrSnapshotInvalid if the
// snapshot is corrupt, oci.ErrUnsupported if it requires a newer release, or any error from r.
func ReadSnapshot(r io.Reader) (View, error) {
	in := &recordReader{r: bufio.NewReaderSize(r, 64<<10), sum: sha256.New()}
	if err := in.magic(); err != nil {
		return View{}, err
	}

	s, err := in.state()
	if err == nil {
		err = in.end()
	}
	if err != nil {
		return View{}, err
	}

	s.seal()
	return View{s}, nil
}

// A recordReader reads a snapshot and computes its checksum.
type recordReader struct {
	r   *bufio.Reader
	sum hash.Hash
	buf []byte
}

// magic verifies the file signature. It returns ErrSnapshotInvalid on a mismatch, and oci.ErrUnsupported for an unknown
// format version.
func (in *recordReader) magic() error {
	magic := make([]byte, len(snapshotMagic))
	if err := in.read(magic); err != nil {
		return err
	}

	last := len(magic) - 1
	switch {
	case string(magic[:last]) != snapshotMagic[:last]:
		return fmt.Errorf("%w: unexpected file signature %q", ErrSnapshotInvalid, magic)
	case magic[last] != snapshotMagic[last]:
		return fmt.Errorf("%w: snapshot format version %d", oci.ErrUnsupported, magic[last])
	}
	return nil
}

// state builds a state from the snapshot's records. It returns ErrSnapshotInvalid if a record is corrupt, missing or
// duplicated, and oci.ErrUnsupported if a record requires a newer release.
func (in *recordReader) state() (*state, error) {
	s := newState()
	s.beginLoad()

	for n := 0; ; n++ {
		r, err := in.record()
		if err != nil {
			return nil, err
		}
		if r == nil && n > 0 {
			s.endLoad()
			return s, nil
		}

		if _, head := r.GetRecord().(*catalogpb.Record_Head); head != (n == 0) {
			return nil, fmt.Errorf("%w: expected exactly one header record, at the start", ErrSnapshotInvalid)
		}
		if err := s.load(r); err != nil {
			return nil, fmt.Errorf("%w: record %d: %w", ErrSnapshotInvalid, n, err)
		}
	}
}

// record returns the next record, or nil after the last one. It returns ErrSnapshotInvalid if the record is corrupt,
// and oci.ErrUnsupported if it requires a newer release.
func (in *recordReader) record() (*catalogpb.Record, error) {
	size, err := binary.ReadUvarint(in)
	if err != nil {
		return nil, wrapReadError(err)
	}
	if size == 0 {
		return nil, nil
	}
	if size > maxRecordBytes {
		return nil, fmt.Errorf("%w: a record is too large (%d bytes)", ErrSnapshotInvalid, size)
	}

	if uint64(cap(in.buf)) < size {
		in.buf = make([]byte, size)
	}
	raw := in.buf[:size]
	if err := in.read(raw); err != nil {
		return nil, err
	}

	r := &catalogpb.Record{}
	if err := proto.Unmarshal(raw, r); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrSnapshotInvalid, err)
	}
	if hasUnknownFields(r.ProtoReflect()) {
		return nil, fmt.Errorf("%w: a snapshot record requires a newer version of p2pd", oci.ErrUnsupported)
	}

	return r, nil
}

// end returns ErrSnapshotInvalid unless the checksum matches and is followed by EOF.
func (in *recordReader) end() error {
	want := in.sum.Sum(nil)
	got := make([]byte, len(want))
	if err := in.read(got); err != nil {
		return err
	}
	if !bytes.Equal(got, want) {
		return fmt.Errorf("%w: the checksum does not match", ErrSnapshotInvalid)
	}

	if _, err := in.r.ReadByte(); !errors.Is(err, io.EOF) {
		return errors.Join(fmt.Errorf("%w: unexpected data after the checksum", ErrSnapshotInvalid), err)
	}
	return nil
}

// read fills p and adds it to the checksum. It returns ErrSnapshotInvalid if the snapshot is truncated.
func (in *recordReader) read(p []byte) error {
	if _, err := io.ReadFull(in.r, p); err != nil {
		return wrapReadError(err)
	}
	_, _ = in.sum.Write(p)
	return nil
}

// ReadByte implements io.ByteReader for binary.ReadUvarint.
func (in *recordReader) ReadByte() (byte, error) {
	b, err := in.r.ReadByte()
	if err == nil {
		_, _ = in.sum.Write([]byte{b})
	}
	return b, err
}

// wrapReadError converts EOF errors to ErrSnapshotInvalid and wraps other errors.
func wrapReadError(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: unexpected end of file", ErrSnapshotInvalid)
	}
	return fmt.Errorf("read catalog snapshot: %w", err)
}

var errDuplicate = errors.New("duplicate record")

// beginLoad prepares a new state for calls to load.
func (s *state) beginLoad() { s.loading = make(map[oci.Digest]*refCountItem) }

// endLoad builds the reference count tree. Call it once, after loading the last snapshot record.
func (s *state) endLoad() {
	held := slices.Collect(maps.Values(s.loading))
	slices.SortFunc(held, func(a, b *refCountItem) int { return compare(a.digest, b.digest) })
	s.loading = nil
	for _, h := range held {
		s.refCounts.put(*h)
	}
}

// addLoadedRef implements addRef while a snapshot is being loaded.
func (s *state) addLoadedRef(d oci.Digest, by int) oci.Digest {
	h := s.loading[d]
	if h == nil {
		h = &refCountItem{digest: d}
		s.loading[d] = h
	}
	h.count += by
	return h.digest
}

// load adds one snapshot record to s. It must be called between beginLoad and endLoad.
func (s *state) load(r *catalogpb.Record) error {
	switch r := r.GetRecord().(type) {
	case *catalogpb.Record_Head:
		s.index = r.Head.GetIndex()
		s.clock = r.Head.GetTime()
		s.written = r.Head.GetWritten()
		return nil
	case *catalogpb.Record_Attachment:
		s.attachment = append(s.attachment, r.Attachment...)
		return nil
	case *catalogpb.Record_RepoLink:
		return s.loadRepoLink(r.RepoLink)
	case *catalogpb.Record_Manifest:
		return s.loadManifest(r.Manifest)
	case *catalogpb.Record_Tag:
		return s.loadTag(r.Tag)
	case *catalogpb.Record_Pin:
		return s.loadPin(r.Pin)
	case *catalogpb.Record_Setting:
		return s.loadSetting(r.Setting)
	}
	return errors.New("empty record")
}

func (s *state) loadRepoLink(p *catalogpb.RepoLink) error {
	d, err := readDigest(p.GetDigest())
	if err != nil {
		return err
	}
	if err := (AddRepoLink{p.GetRepository(), d, p.GetSize()}).check(); err != nil {
		return err
	}

	l := repoLinkItem{
		repository: p.GetRepository(),
		digest:     d,
		size:       p.GetSize(),
		index:      p.GetIndex(),
		time:       p.GetTime(),
	}
	if l.index == 0 {
		return errors.New("the record that associates a blob with a repository has no Raft log index")
	}
	if old, ok := s.repoLinks.get(l); ok && old.index != 0 {
		return errDuplicate
	}

	s.addRepoLink(l)
	return nil
}

func (s *state) loadManifest(p *catalogpb.Manifest) error {
	m, err := readManifest(p)
	if err != nil {
		return err
	}

	put := PutManifest{Repository: m.Repository, Descriptor: m.Descriptor, Annotations: m.Annotations, Blobs: m.Blobs}
	if err := put.check(); err != nil {
		return err
	}
	if _, ok := s.manifests.get(manifestItem{Manifest: m}); ok {
		return errDuplicate
	}

	s.putManifest(m)
	return nil
}

func (s *state) loadTag(p *catalogpb.Tag) error {
	d, err := readDigest(p.GetDigest())
	if err != nil {
		return err
	}
	if err := (PutTag{p.GetRepository(), p.GetTag(), d}).check(); err != nil {
		return err
	}

	t := tagItem{p.GetRepository(), p.GetTag(), d, p.GetIndex()}
	if _, ok := s.tags.get(t); ok {
		return errDuplicate
	}
	if _, ok := s.manifests.get(manifestKey(t.repository, d)); !ok {
		return fmt.Errorf("tag points to manifest %s, which is not in repository %s", d, t.repository)
	}

	s.putTag(t)
	return nil
}

func (s *state) loadPin(p *catalogpb.Pin) error {
	d, err := readDigest(p.GetDigest())
	if err != nil {
		return err
	}
	if _, ok := s.pins.get(pinItem{name: p.GetName()}); ok {
		return errDuplicate
	}
	s.putPin(pinItem{p.GetName(), s.digest(d), p.GetUntil()})
	return checkNames(p.GetName(), d)
}

func (s *state) loadSetting(p *catalogpb.Setting) error {
	c := SetSetting{p.GetKey(), p.GetValue()}
	if err := c.check(); err != nil {
		return err
	}
	if len(c.Value) == 0 || p.GetIndex() == 0 {
		return errors.New("a setting in the snapshot is missing its value or its Raft log index")
	}
	if _, ok := s.settings.get(settingItem{key: c.Key}); ok {
		return errDuplicate
	}

	s.settings.put(settingItem{c.Key, c.Value, p.GetIndex()})
	s.countKept(c.Key, c.Value, 1)
	return nil
}
