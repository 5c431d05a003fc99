package main

import (
	"context"
	"fmt"
	"io"

	"github.com/pullonce/pullonce/test/procfarm"
)

// A pushReport holds the results specific to -push.
type pushReport struct {
	Catalog catalogReport `json:"catalog"` // before the push

	Host           string  `json:"host"` // host that received the push
	Seconds        float64 `json:"seconds"`
	Bytes          int64   `json:"bytes"`
	BytesPerSecond float64 `json:"bytes_per_second"`

	Blobs                int          `json:"blobs"`                 // blob count, including the manifest
	Copies               int          `json:"copies"`                // replication factor
	UnderreplicatedBlobs int          `json:"underreplicated_blobs"` // under-replicated blobs
	Kept                 []keptReport `json:"kept"`

	Lost  *lostReport  `json:"lost"` // nil until a node is killed
	Moved *movedReport `json:"moved"`
}

// A keptReport summarizes the hosted content stored on one node.
type keptReport struct {
	Host                 string `json:"host"`
	Blobs                int    `json:"hosted_blobs"`
	Bytes                int64  `json:"hosted_bytes"`
	UnderreplicatedBlobs int    `json:"underreplicated_blobs"` // farm-wide count
}

// A lostReport describes the farm's recovery after the demo kills the node that received the push.
type lostReport struct {
	Host    string        `json:"host"`
	Catalog catalogReport `json:"catalog"` // after the node was killed
	By      *hostReport   `json:"by"`      // pull on the replacement node
}

// A movedReport holds the results of overwriting the tag with a second image.
type movedReport struct {
	Host         string  `json:"host"`        // host that received the push
	Digest       string  `json:"digest"`      // new manifest digest
	Seconds      float64 `json:"seconds"`     // push duration
	Hosts        int     `json:"hosts"`       // number of hosts that resolve the tag to Digest
	QuerySeconds float64 `json:"ask_seconds"` // time until all hosts responded
}

// updateCopies refreshes p with each node's hosted content statistics. It returns an error if a node is unreachable or
// does not accept pushes.
func (p *pushReport) updateCopies(ctx context.Context, nodes []*procfarm.Node) error {
	p.Kept = nil
	p.UnderreplicatedBlobs = 0

	for _, h := range nodes {
		s, err := h.Status(ctx)
		if err != nil {
			return err
		}
		if s.Hosted == nil {
			return fmt.Errorf("node %s does not accept pushes", h.Name)
		}

		p.Kept = append(p.Kept, keptReport{h.Name, s.Hosted.Blobs, s.Hosted.Bytes, s.Hosted.UnderreplicatedBlobs})
		p.Copies = s.Hosted.Copies
		p.UnderreplicatedBlobs = max(p.UnderreplicatedBlobs, s.Hosted.UnderreplicatedBlobs)
	}
	return nil
}

func (p *pushReport) sum() (blobs int, bytes int64) {
	for _, k := range p.Kept {
		blobs += k.Blobs
		bytes += k.Bytes
	}
	return blobs, bytes
}

// checkCopies returns an error if the nodes store fewer replicas than required.
func (p *pushReport) checkCopies() error {
	if have, _ := p.sum(); have < p.Copies*p.Blobs {
		return fmt.Errorf("the farm stores %d copies of %d blobs, expected at least %d",
			have, p.Blobs, p.Copies*p.Blobs)
	}
	return nil
}

// checkUnderreplicated returns an error if any node reports under-replicated blobs.
func (p *pushReport) checkUnderreplicated() error {
	if p.UnderreplicatedBlobs > 0 {
		return fmt.Errorf("the nodes report %d blobs with fewer than %d copies", p.UnderreplicatedBlobs, p.Copies)
	}
	return nil
}

func (p *pushReport) print(out io.Writer) {
	rows := []string{"host\thosted blobs\thosted bytes\tbelow copies"}
	for _, k := range p.Kept {
		rows = append(rows, fmt.Sprintf("%s\t%d\t%s\t%d", k.Host, k.Blobs, size(k.Bytes), k.UnderreplicatedBlobs))
	}
	printTable(out, rows)

	blobs, bytes := p.sum()
	_, _ = fmt.Fprintf(out, "\nPushed          %s in %.2f s, %s, acknowledged when %d hosts had each blob on disk\n",
		size(p.Bytes), p.Seconds, perSecond(p.BytesPerSecond), p.Copies)
	_, _ = fmt.Fprintf(out, "Copies          %d copies of %d blobs, %s; %d blobs have fewer than %d copies\n\n",
		blobs, p.Blobs, size(bytes), p.UnderreplicatedBlobs, p.Copies)
}
