package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

// planFile is the file in the data directory with the farm's pins and warm images.
const planFile = "plan.json"

// openRollout creates the parts that pin tags and warm this host. It never fails.
func (n *Node) openRollout(context.Context) error {
	cfg := n.cfg.Rollout
	cfg.File, cfg.Names, cfg.Copies = filepath.Join(n.cfg.DataDir, planFile), n.cfg.Registry.Names, n.cfg.Replicas.Copies
	_, port, _ := net.SplitHostPort(n.cfg.Registry.Listen[0])
	cfg.Registry, cfg.DownloadLimit = "localhost:"+port, n.cfg.Peers.Download
	n.warmer = rollout.NewWarmer(cfg, rollout.Parts{
		Store: n.store, Catalog: n.catalog, Hosted: n.hosted, Images: n.mirror.Images(), Peers: n.network, Members: n.gossip,
		Ring: n.directory.View, Transfers: n.engine,
	}, n.log)
	n.operator = rollout.NewOperator(n.warmer)
	n.directory.onChange = append(n.directory.onChange, n.warmer.MembersChanged)
	return nil
}

// lateRollout passes calls to parts that are created after their callers. It implements mirror.Pins and catalog.Observer.
type lateRollout struct{ n *Node }

// Pinned implements mirror.Pins.
func (l lateRollout) Pinned(ctx context.Context, repo oci.Repository, tag string) (oci.Digest, bool) {
	return l.n.warmer.Pinned(ctx, repo, tag)
}

// PullFailed implements mirror.Pins.
func (l lateRollout) PullFailed(repo oci.Repository, d oci.Digest, err error) {
	l.n.warmer.PullFailed(repo, d, err)
}

// Check refuses changes of pinned images.
func (l lateRollout) Check(v catalog.View, action catalog.Action) error {
	return l.n.hosted.CheckPins(v, action)
}

// Pushed adds a push to the history of its tags, and starts what hosted.on_push asks for.
func (l lateRollout) Pushed(ctx context.Context, put catalog.PutManifest, index uint64, node, user string) {
	l.n.hosted.RecordPush(ctx, put, index, node, user)
	l.n.operator.Pushed(oci.Repository{Upstream: l.n.hosted.Prefix(), Path: put.Repository}, put.Descriptor.Digest, put.Tags, user)
}

// Pulled records a pull for the rules of retention.
func (l lateRollout) Pulled(repository string, d oci.Digest) { l.n.hosted.RecordPull(repository, d) }

// RunImageCommand implements adminapi.Images.
func (o adminBackend) RunImageCommand(ctx context.Context, c imageapi.Command, q imageapi.Request) (imageapi.Result, error) {
	op := o.n.operator
	result, err := map[imageapi.Command]func(context.Context, imageapi.Request) (imageapi.Result, error){
		imageapi.Warm: op.Warm, imageapi.Progress: op.Progress, imageapi.SetPin: op.Pin, imageapi.Unpin: op.Unpin, imageapi.List: op.List,
		imageapi.Inspect: op.Inspect, imageapi.History: op.History, imageapi.Retag: op.Retag, imageapi.Remove: op.Remove,
	}[c](ctx, q)
	if errors.Is(err, oci.ErrDenied) || errors.Is(err, oci.ErrUnsupported) { // by an upstream
		return result, fmt.Errorf("%w: %w", adminapi.ErrRefused, err)
	}
	return result, adminError(err)
}
