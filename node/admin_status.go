package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/transfer"
)

// NodeStatus returns this node's status, including its bandwidth savings. It does not contact other nodes.
func (o adminBackend) NodeStatus() adminapi.NodeStatus { return o.n.monitor.Status() }

// FarmSavings sums the bandwidth savings of all members. If a member is missing from s, its last known savings are
// used.
func (o adminBackend) FarmSavings(s *adminapi.FarmStatus) adminapi.Savings {
	return o.n.monitor.FarmSavings(s)
}

// baseStatus returns this node's status without the fields that package monitor adds. It does not contact other nodes.
func (o adminBackend) baseStatus() adminapi.NodeStatus {
	n := o.n
	self := n.gossip.Self()
	view := n.directory.View()
	owned := 0
	for p := range view.Partitions() {
		if view.PartitionOwner(p) == n.id {
			owned++
		}
	}

	usage := n.store.Usage()
	moved := n.transfers.Stats()
	s := adminapi.NodeStatus{
		ID:                    n.id,
		Name:                  self.Name,
		BootID:                n.bootID,
		Version:               n.cfg.Version,
		Zone:                  n.cfg.Zone,
		State:                 string(self.State),
		Started:               n.started,
		UptimeSeconds:         int64(time.Since(n.started).Seconds()),
		Server:                n.server,
		InPod:                 n.cfg.InPod,
		UnrestrictedPlacement: n.cfg.UnrestrictedPlacement,
		Trust:                 o.trustStatus(),
		Addresses: adminapi.Addresses{
			Registry:   n.RegistryAddresses(),
			Peer:       self.PeerAddr,
			Gossip:     self.GossipAddr,
			Admin:      n.cfg.AdminListen,
			Containers: n.ContainerAddress(),
			Seeds:      n.cfg.Gossip.Seeds,
		},
		Ring: adminapi.Ring{
			Hash:            fmt.Sprintf("%016x", view.Hash()),
			Epoch:           view.Epoch(),
			Partitions:      view.Partitions(),
			OwnedPartitions: owned,
		},
		Store: adminapi.Store{
			Blobs:         usage.Blobs - usage.Hosted,
			Bytes:         usage.Bytes - usage.HostedBytes,
			PartialBytes:  usage.PartialBytes,
			MaxBytes:      usage.MaxBytes,
			OversizeBytes: usage.Oversize,
			FreeBytes:     usage.FreeBytes,
			Alarm:         usage.Alarm,
			DiskBytes:     n.cfg.DiskBytes,
			MinFreeBytes:  n.cfg.Store.MinFreeBytes,
			BudgetBytes:   n.store.Capacity(),
		},
		Served: adminapi.Served{
			Disk:     o.served(transfer.FromDisk),
			Peer:     o.served(transfer.FromPeer),
			Upstream: o.served(transfer.FromUpstream),
		},
		Upstream: o.upstreamStatus(),
		Peers: adminapi.Peers{
			BytesSent:      moved.SentBytes,
			BytesReceived:  moved.ReceivedBytes,
			PiecesSent:     moved.PiecesSent,
			PiecesReceived: moved.PiecesReceived,
			Duplicates:     moved.Duplicates,
			Mismatches:     moved.Mismatches,
		},
		Swarms:            adminapi.Swarms{Active: moved.Swarms, Fetching: moved.Fetching},
		LastEngineRequest: n.pulls.LastRequest().UTC(),
		RingDisagreements: n.gossip.Disagreements(),
		Catalog:           o.nodeCatalog(n.catalog.Status()),
		Hosted:            o.hostedStatus(),
	}

	if !n.cfg.Peers.EncryptLayers {
		s.Peers.UnencryptedNodes = 1
	}
	if p := n.drainer.Progress(); p.OutOfService() {
		s.Drain = new(adminapi.Drain(p))
	}
	s.Engine = n.rollout.EngineStatus()
	s.ImagesWithoutSpace = n.rollout.ImagesWithoutSpace()
	s.RetentionDoubts = n.hosted.Doubts()
	n.addSurvey(&s)

	s.NoUDP = n.gossip.ReceivesNoUDP()
	s.PinCount = len(n.pins.KnownPins())
	s.NextPinExpiry = n.pins.NextPinExpiry()

	alarms := slices.Concat([]string{usage.Alarm}, n.trust.Alarms(), n.portAlarms(), n.rollout.Alarms(),
		[]string{n.gossip.Conflict()}, n.hostedAlarms())
	if !s.Store.IsFull() { // these alarms are redundant when the store is full
		alarms = append(alarms, n.rollout.FetchAlarms()...)
		if err := n.replicas.RepairError(); err != nil {
			alarms = append(alarms, err.Error())
		}
	}
	s.Alarms = append(s.Alarms, slices.DeleteFunc(alarms, func(alarm string) bool { return alarm == "" })...)

	return s
}

func (o adminBackend) hostedStatus() *adminapi.Hosted {
	n := o.n
	s := n.replicas.Stats()
	content := n.catalog.Local()
	isOpen := n.allowsAnonymousWrites() && len(content.Setting(access.PermissionsKey)) == 0
	usage := n.store.Usage()
	freeWithoutCache := usage.FreeBytes + usage.Bytes - usage.HostedBytes
	missing := n.cfg.Store.MinFreeHosted - freeWithoutCache

	return &adminapi.Hosted{
		NoSpace:              n.server && usage.FreeBytes >= 0 && missing > 0 && missing > n.hosted.FreeableBytes(),
		Prefix:               n.cfg.Hosted.Prefix,
		Copies:               n.cfg.Replicas.Copies,
		Blobs:                s.Hosted,
		Bytes:                s.HostedBytes,
		UnderreplicatedBlobs: s.UnderreplicatedBlobs,
		AtRiskBlobs:          s.AtRiskBlobs,
		Lost:                 s.Lost,
		Repairing:            s.Repairing,
		Uploads:              usage.Uploads,
		AnonymouslyWritable:  isOpen && hasPushedContent(content),
		ExpiringAccounts:     expiringAccounts(content),
		Backup:               n.backupStatus(content),
	}
}

// hasPushedContent reports whether the catalog contains a repository that was pushed rather than imported.
func hasPushedContent(v catalog.View) bool {
	const afterImports = oci.ImportPaths + "~" // sorts after every import path
	first := v.Repositories("", 1)
	return len(first) > 0 && (!strings.HasPrefix(first[0], oci.ImportPaths) || len(v.Repositories(afterImports, 1)) > 0)
}

// hostedAlarms returns alarms for catalog, retention or permission problems that affect this server's hosted images.
func (n *Node) hostedAlarms() []string {
	var alarms []string
	if id := n.catalog.ID(); n.server && id != "" {
		if err := n.guard.Check(id); err != nil {
			alarms = append(alarms, err.Error())
		}
	}

	if n.server && n.catalog.Status().Leader == n.id {
		if err := n.hosted.RuleAlarm(n.catalog.Local()); err != nil {
			alarms = append(alarms, err.Error())
		}
	}

	if n.server &&
		access.CheckPermissions(n.cfg.Hosted.Prefix, n.catalog.Local().Setting(access.PermissionsKey)) != nil {
		alarms = append(alarms,
			"requests for hosted images are denied because the stored permissions are invalid: "+
				"start each match pattern with "+
				n.cfg.Hosted.Prefix+"/, and run p2pctl user permissions FILE")
	}

	return alarms
}

// served returns the number of bytes and requests served to clients from source s since startup.
func (o adminBackend) served(s transfer.Source) adminapi.Source {
	served := o.n.mirror.Served(s)
	return adminapi.Source{Bytes: served.Bytes, Requests: served.Requests}
}

// upstreamAliases maps upstream names to the hosts in their URLs, where the two differ. It omits well-known registries.
func (n *Node) upstreamAliases() map[string]string {
	aliases := map[string]string{}
	for name, u := range n.cfg.Mirror.Upstreams {
		isWellKnown := name == oci.DockerHub || slices.Contains(oci.BuiltinUpstreams(), name)
		if isWellKnown || u.Client.URL == "" {
			continue
		}
		if target, err := url.Parse(u.Client.URL); err == nil && !isSameHost(target.Host, name) {
			aliases[name] = target.Host
		}
	}
	return aliases
}

func isSameHost(a, b string) bool {
	return strings.EqualFold(strings.TrimSuffix(a, ":443"), strings.TrimSuffix(b, ":443"))
}

// upstreamStatus returns per-upstream counters and their totals. A rate limit of -1 means that none was reported.
func (o adminBackend) upstreamStatus() adminapi.Upstream {
	u := adminapi.Upstream{
		NoEgress:           !o.n.gossip.Self().Egress,
		Upstreams:          make(map[string]adminapi.UpstreamStats),
		Unmirrored:         o.n.upstreams.Unmirrored(),
		Builtin:            o.n.upstreams.Builtin(),
		Aliases:            o.n.upstreamAliases(),
		DeniedPrivatePulls: o.n.pulls.DeniedPrivatePulls(),
		BypassedPins:       o.n.pulls.BypassedPins(o.n.pins.IsTagPinned),
	}

	for name, configured := range o.n.cfg.Mirror.Upstreams {
		if configured.Client.URL != "" {
			u.ExplicitURL = append(u.ExplicitURL, name)
		}
	}
	slices.Sort(u.ExplicitURL)

	for name, s := range o.n.upstreams.Stats() {
		stats := adminapi.UpstreamStats{
			BytesReceived: s.Bytes,
			Requests:      s.Requests,
			RateLimit:     s.RateLimit.Limit,
			RateRemaining: s.RateLimit.Remaining,
			Responses:     s.Responses,
			Problem:       s.Problem,
			Cause:         string(s.Cause),
			Repeated:      s.Repeated,
			LoginProblem:  s.LoginProblem,
		}
		u.Upstreams[name] = stats
		u.BytesReceived += s.Bytes
		u.Requests += s.Requests
	}

	return u
}

// Members returns the gossip member list, including this node.
func (o adminBackend) Members() []member.Member { return o.n.gossip.Members() }

// StatusOf fetches another member's status and measures its clock offset. Errors are shortened for display to
// operators.
func (o adminBackend) StatusOf(ctx context.Context, id string) (adminapi.NodeStatus, error) {
	n := o.n
	m, ok := n.gossip.Member(id)
	if !ok || !m.Alive() {
		return adminapi.NodeStatus{}, fmt.Errorf("is %s", cmp.Or(m.State, member.Gone))
	}

	raw, err := n.network.Status(ctx, m)
	if err != nil {
		return adminapi.NodeStatus{}, shortError(ctx, o.n.cfg.Network, m.PeerAddr, err)
	}

	offset, err := n.network.ClockOffset(ctx, m)
	if err != nil {
		return adminapi.NodeStatus{}, shortError(ctx, o.n.cfg.Network, m.PeerAddr, err)
	}

	return decodeStatus(id, peers.StatusReport{JSON: raw, ClockOffset: offset})
}

// GatherStatus collects the statuses of the given members, keyed by member ID, and delegates part of the work to other
// nodes. The caller must use StatusOf for any member missing from the result.
func (o adminBackend) GatherStatus(ctx context.Context, members []member.Member) map[string]adminapi.NodeStatus {
	gathered := map[string]adminapi.NodeStatus{}
	for id, report := range o.n.network.GatherStatus(ctx, members) {
		if s, err := decodeStatus(id, report); err == nil {
			gathered[id] = s
		}
	}
	return gathered
}

// decodeStatus parses a member's status report, and truncates its lists of problems.
func decodeStatus(id string, report peers.StatusReport) (adminapi.NodeStatus, error) {
	var s adminapi.NodeStatus
	if err := peers.DecodeReport(report.JSON, &s); err != nil {
		return adminapi.NodeStatus{}, fmt.Errorf("status of %s: %w", id, err)
	}
	s.ClockOffset = report.ClockOffset.Seconds()
	s.Alarms = s.Alarms[:min(len(s.Alarms), maxReportedProblems)]
	s.BypassedRegistries = s.BypassedRegistries[:min(len(s.BypassedRegistries), maxReportedProblems)]
	s.RingDisagreements = s.RingDisagreements[:min(len(s.RingDisagreements), maxReportedProblems)]
	return s, nil
}

// maxReportedProblems limits the length of each problem list in a member's status, because every entry is shown to the
// operator as a warning.
const maxReportedProblems = 50

// shortError turns a gRPC error into a short message for operators. gRPC reports connection failures only as verbose
// text, so shortError dials address again to find the cause.
func shortError(ctx context.Context, host hostnet.Network, address string, err error) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}

	s := status.Convert(err)
	if s.Code() != codes.Unavailable {
		return errors.New(s.Message())
	}

	conn, err := host.Dial(ctx, "tcp", address, nil)
	if err == nil {
		_ = conn.Close()
		return errors.New("the port accepts connections, but no Pullonce node is responding on it")
	}
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		return errno
	}
	return err
}

// statusJSON returns this node's status as JSON, in response to another member's StatusOf call.
func (o adminBackend) statusJSON(context.Context) ([]byte, error) {
	return json.Marshal(o.NodeStatus())
}
