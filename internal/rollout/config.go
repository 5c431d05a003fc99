package rollout

import (
	"context"
	"runtime"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/dirguard"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/transfer"
)

// A Config holds this node's settings for pins, warm images, and actions after pushes.
type Config struct {
	// Network is used to call webhooks. Default: hostnet.OS.
	Network hostnet.Network
	// DownloadLimit is the rate limit for downloads from peers, in bytes per second, or 0 for no limit. This package
	// only reports it.
	DownloadLimit int64
	// File stores this node's copy of the plan.
	File string
	// DirGuard prevents writes to File after the data directory has been replaced.
	DirGuard dirguard.Guard
	// Names parses the image names that operators enter. Registry is the "host:port" that engines use to reach their
	// local node.
	Names    oci.Names
	Registry string
	// Listen lists all of the registry's addresses, as "ip:port".
	Listen []string
	// Platform is this host's platform, as "os/architecture[/variant]". Default: Linux on this program's architecture.
	Platform string
	// Copies is the number of servers that store the layers of each image that is pinned or used by a container.
	Copies int
	// MaxKept limits the total bytes of pinned images, running images and hosted blobs on a server. 0 means no limit.
	MaxKept int64
	// PlanTimeout is how long a tag request waits for an up-to-date plan before falling back to the cached plan.
	// Default 2 s.
	PlanTimeout time.Duration
	// PollInterval is how often an idle node compares its plan with the version advertised in gossip. It is also how
	// often the leader resolves the tags in keep rules. Default 1 min.
	PollInterval time.Duration
	// OnPush lists the actions to take after a tag is pushed. All matching rules apply. Default: none.
	OnPush []PushRule
	// Keep lists the images to keep warm on all hosts. Only the catalog leader's list takes effect.
	Keep []string
	// ExpectFastStart makes this host's status report a problem if fast start is inactive. Default false.
	ExpectFastStart bool
}

// A PushRule describes the actions to take after a tag is pushed to a matching hosted repository.
type PushRule struct {
	Match   auth.Pattern // repository pattern, without the hosted prefix
	Warm    string       // hosts to warm, as in imageapi.Request.Hosts; "" for none
	Webhook string       // URL that gets a POST request after the hosts are warm; "" for none
}

// Default returns the default configuration. The caller must set File, Names, Registry and Copies.
func Default() Config {
	return Config{
		Network:      hostnet.OS{},
		Platform:     "linux/" + runtime.GOARCH,
		PlanTimeout:  2 * time.Second,
		PollInterval: time.Minute,
	}
}

// Members provides the farm's membership. *gossip.Gossip implements it.
type Members interface {
	Self() member.Member
	Members() []member.Member // the result must not be modified
}

// Deps holds the dependencies of a Service. All are required.
type Deps struct {
	Store     *blobstore.Store
	Catalog   *catalog.Catalog
	Hosted    *hosted.Registry
	Images    mirror.Images
	Peers     *peers.Network
	Transfers *transfer.Manager
	Members   Members
	// Warmed is called with the blobs of an image that this node has fetched. It must not block.
	Warmed func(oci.Repository, []oci.Descriptor)
	// LacksEngine reports whether this host is known to have no container engine.
	LacksEngine func() bool
	// LacksMirror reports whether this host's engine is known to bypass the node. It is used when p2pengine reports no
	// engine.
	LacksMirror func() bool
	// IsOpen reports whether the farm has no access control, and whether it therefore rejects pushes.
	IsOpen func(context.Context) (isOpen, isReadOnly bool, _ error)
}
