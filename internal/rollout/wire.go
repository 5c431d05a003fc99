package rollout

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

func parseAll[T any](all []string, parse func(string) (T, error)) (values []T, _ error) {
	for _, text := range all {
		v, err := parse(text)
		if err != nil {
			return nil, err
		}
		values = append(values, v)
	}
	return values, nil
}

// optionalText returns the text of an image, or "" for the zero Image.
func optionalText(image oci.Image) string {
	if image == (oci.Image{}) {
		return ""
	}
	return image.String()
}

// parseOptional is the inverse of optionalText.
func parseOptional(text string) (oci.Image, error) {
	if text == "" {
		return oci.Image{}, nil
	}
	return oci.ParseImage(text)
}

// errorText returns err's message, truncated and converted to valid UTF-8 as protobuf requires. It returns "" for nil.
func errorText(err error) string {
	if err == nil {
		return ""
	}
	return fmt.Sprintf("%.500s", strings.ToValidUTF8(err.Error(), "\uFFFD"))
}

func (c change) encode() *rolloutpb.ChangeRequest {
	q := &rolloutpb.ChangeRequest{
		Kind:       c.Kind,
		Images:     oci.Strings(c.Images),
		Node:       c.Node,
		User:       c.User,
		Event:      c.Event.Encode(),
		DurationNs: int64(c.Duration),
		IfPinned:   oci.Strings(c.IfPinned),
		Hosts:      encodeSelector(c.Hosts),
		Platforms:  c.Platforms,
		Engine:     c.Engine,
		Parallel:   int64(c.Parallel),
		Extend:     c.Extend,
		Automatic:  c.Automatic,
		Replace:    c.Replace,
		Ended:      oci.Strings(c.Ended),
		Parts:      oci.Strings(c.Parts),
		Public:     oci.Strings(c.Public),
		RolledBack: oci.Strings(c.RolledBack),
		Deleted:    optionalText(c.Deleted),
	}

	if b := c.Block; !b.Digest.IsZero() {
		q.Block = &rolloutpb.Block{
			Digest:       b.Digest.String(),
			Manifests:    oci.Strings(b.Manifests),
			Incomplete:   b.Incomplete,
			Name:         optionalText(b.Name),
			Reason:       b.Reason,
			SinceNs:      b.Since.UnixNano(),
			Repositories: b.Repositories,
		}
	}

	return q
}

// decodeChange is the inverse of change.encode. It rejects invalid names and digests.
func decodeChange(q *rolloutpb.ChangeRequest) (change, error) {
	images, imagesErr := parseAll(q.GetImages(), oci.ParseImage)
	ifPinned, pinsErr := parseAll(q.GetIfPinned(), oci.ParseImage)
	ended, endedErr := parseAll(q.GetEnded(), oci.ParseImage)
	parts, partsErr := parseAll(q.GetParts(), oci.ParseDigest)
	public, publicErr := parseAll(q.GetPublic(), oci.ParseImage)
	rolledBack, rolledBackErr := parseAll(q.GetRolledBack(), oci.ParseImage)
	deleted, deletedErr := parseOptional(q.GetDeleted())
	block, blockErr := decodeBlock(q.GetBlock())
	var event audit.Event
	_ = json.Unmarshal(q.GetEvent(), &event) // a server that predates events sends none

	return change{
		Kind:       q.GetKind(),
		Images:     images,
		Node:       q.GetNode(),
		User:       q.GetUser(),
		Event:      event,
		Duration:   time.Duration(q.GetDurationNs()),
		IfPinned:   ifPinned,
		Hosts:      decodeSelector(q.GetHosts()),
		Platforms:  q.GetPlatforms(),
		Engine:     q.GetEngine(),
		Parallel:   int(q.GetParallel()),
		Extend:     q.GetExtend(),
		Automatic:  q.GetAutomatic(),
		Replace:    q.GetReplace(),
		Block:      block,
		Ended:      ended,
		Parts:      parts,
		Public:     public,
		RolledBack: rolledBack,
		Deleted:    deleted,
	}, errors.Join(imagesErr, pinsErr, endedErr, partsErr, publicErr, rolledBackErr, deletedErr, blockErr)
}

func decodeBlock(b *rolloutpb.Block) (imageapi.Block, error) {
	if b == nil {
		return imageapi.Block{}, nil
	}

	digest, digestErr := oci.ParseDigest(b.GetDigest())
	manifests, manifestsErr := parseAll(b.GetManifests(), oci.ParseDigest)
	name, nameErr := parseOptional(b.GetName())

	return imageapi.Block{
		Digest:       digest,
		Manifests:    manifests,
		Incomplete:   b.GetIncomplete(),
		Name:         name,
		Reason:       b.GetReason(),
		Since:        time.Unix(0, b.GetSinceNs()).UTC(),
		Repositories: b.GetRepositories(),
	}, errors.Join(digestErr, manifestsErr, nameErr)
}

func (f filter) encode() *rolloutpb.ListRequest {
	return &rolloutpb.ListRequest{Image: optionalText(f.image), Digests: oci.Strings(f.digests)}
}

type imageRequest interface {
	GetImage() string
	GetDigests() []string
}

// decodeImageRequest returns the image and digests in q. Pass parseOptional as parse if the image is optional.
func decodeImageRequest(q imageRequest, parse func(string) (oci.Image, error)) (oci.Image, []oci.Digest, error) {
	image, imageErr := parse(q.GetImage())
	digests, digestsErr := parseAll(q.GetDigests(), oci.ParseDigest)
	return image, digests, errors.Join(imageErr, digestsErr)
}

func encodeImages(images []imageapi.Image) (listed []*rolloutpb.ListedImage) {
	for _, i := range images {
		listed = append(listed, &rolloutpb.ListedImage{
			Name:        i.Name.String(),
			Kind:        i.Kind,
			Bytes:       i.Bytes,
			SharedBytes: i.SharedBytes,
			Complete:    len(i.Hosts) > 0,
			Receiving:   i.Receiving > 0,
		})
	}
	return listed
}

// decodeImages converts a node's image list. It reads at most imageapi.MaxListed entries and skips invalid names.
func decodeImages(node string, listed []*rolloutpb.ListedImage) (images []imageapi.Image) {
	for _, l := range listed[:min(len(listed), imageapi.MaxListed)] {
		name, err := oci.ParseImage(l.GetName())
		if err != nil {
			continue
		}

		image := imageapi.Image{Name: name, Kind: l.GetKind(), Bytes: l.GetBytes(), SharedBytes: l.GetSharedBytes()}
		if l.GetComplete() {
			image.Hosts = []string{node}
		}
		if l.GetReceiving() {
			image.Receiving = 1
		}
		images = append(images, image)
	}

	return images
}

// decodeEngine converts a member's engine report. It truncates long strings and skips invalid names.
func decodeEngine(from *rolloutpb.Engine) imageapi.Engine {
	e := imageapi.Engine{
		Name:     fmt.Sprintf("%.20s", from.GetName()),
		Error:    fmt.Sprintf("%.500s", from.GetError()),
		NoMirror: from.GetNoMirror(),
	}
	if len(from.GetTags())+len(from.GetRunning()) > 0 {
		e.Tags = map[oci.Image]oci.Digest{}
		e.Running = map[oci.Image]int{}
	}

	for text, digest := range from.GetTags() {
		if name, err := oci.ParseImage(text); err == nil {
			e.Tags[name], _ = oci.ParseDigest(digest) // zero for an image that was built on the host
		}
	}
	for text, containers := range from.GetRunning() {
		if name, err := oci.ParseImage(text); err == nil {
			e.Running[name] = int(containers)
		}
	}

	return e
}

func encodeSelector(s selector) *rolloutpb.Hosts {
	return &rolloutpb.Hosts{Text: s.Text, MaxHash: s.MaxHash}
}

func decodeSelector(h *rolloutpb.Hosts) selector {
	return selector{Text: h.GetText(), MaxHash: h.GetMaxHash()}
}

func decodeHost(o outcome[*rolloutpb.HostReply]) imageapi.Host {
	if o.err != nil {
		return imageapi.Host{ID: o.member.ID, Error: errorText(o.err)}
	}

	r := o.reply
	h := imageapi.Host{
		ID:             o.member.ID,
		Ready:          r.GetReady(),
		Bytes:          r.GetBytes(),
		Total:          r.GetTotal(),
		Error:          fmt.Sprintf("%.500s", r.GetError()),
		ErrorPermanent: r.GetFinal(),
	}

	switch r.GetStep() {
	case rolloutpb.HostReply_STEP_QUEUED:
		h.Step = imageapi.Queued
	case rolloutpb.HostReply_STEP_UNPACKING:
		h.Step = imageapi.Unpacking
	}
	return h
}

func decodeKeepRules(from []*rolloutpb.ListHostedReply_Keep) (keepRules []imageapi.Keep) {
	for _, k := range from {
		digest, _ := oci.ParseDigest(k.GetDigest()) // zero if the rule is unresolved
		keepRules = append(keepRules, imageapi.Keep{
			Name:       k.GetName(),
			Digest:     digest,
			Hosts:      k.GetHosts(),
			Engine:     k.GetEngine(),
			Configured: k.GetConfigured(),
			Error:      k.GetError(),
		})
	}
	return keepRules
}

func encodeRetention(from imageapi.Retention) *rolloutpb.RetainReply {
	r := &rolloutpb.RetainReply{
		RemovedTags:      int64(from.Tags),
		RemovedManifests: int64(from.Manifests),
		Kept:             int64(from.Kept),
	}

	for _, d := range from.Decisions {
		r.Decisions = append(r.Decisions,
			&rolloutpb.RetainReply_Decision{Image: d.Name.String(), Remove: d.Remove, Reason: d.Reason})
	}
	return r
}

// decodeRetention is the inverse of encodeRetention. It skips invalid names.
func decodeRetention(from *rolloutpb.RetainReply) imageapi.Retention {
	r := imageapi.Retention{
		Tags:      int(from.GetRemovedTags()),
		Manifests: int(from.GetRemovedManifests()),
		Kept:      int(from.GetKept()),
	}

	for _, d := range from.GetDecisions() {
		if name, err := oci.ParseImage(d.GetImage()); err == nil {
			r.Decisions = append(r.Decisions,
				imageapi.Decision{Name: name, Remove: d.GetRemove(), Reason: d.GetReason()})
		}
	}
	return r
}
