package node

import (
	"context"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
)

// listenForPeers opens the peer port and returns the Member that this node advertises to the farm.
func (n *Node) listenForPeers(ctx context.Context) (member.Member, error) {
	l, err := n.cfg.Network.Listen(ctx, network("tcp", n.cfg.PeerListen), n.cfg.PeerListen, peers.SocketOptions)
	if err != nil {
		return member.Member{}, addressError("peer.listen", n.cfg.PeerListen, err)
	}
	n.peerListener = l

	address, err := advertised(n.cfg.PeerAdvertise, l)
	return member.Member{
		ID:       n.id,
		BootID:   n.bootID,
		PeerAddr: address,
		Zone:     n.cfg.Zone,
		Name:     n.cfg.Name,
		Server:   n.server,
	}, err
}

// openGossip creates the gossip service and the directory, which computes the ring from the member list.
func (n *Node) openGossip(self member.Member) (err error) {
	cfg := n.cfg.Gossip
	cfg.ID = self.ID
	cfg.BootID = self.BootID
	cfg.Name = self.Name
	cfg.Server = self.Server
	cfg.Zone = self.Zone
	cfg.PeerAddr = self.PeerAddr
	cfg.Version = n.cfg.Version
	cfg.Egress = n.cfg.Egress != EgressNo
	cfg.Retention = n.cfg.Hosted.RulesHash()
	cfg.Key = n.trust.GossipKey()
	cfg.TLSHandler = n.trust.ServeJoin
	cfg.Blocked = n.trust.Blocks

	n.gossip, err = gossip.New(cfg, n.log)
	if err != nil {
		return err
	}

	n.directory = newDirectory(n.gossip, n.trust.IsEnrolling, n.cfg.Partitions, n.log)
	n.directory.onChange = append(n.directory.onChange, n.trust.MembersChanged)
	return nil
}

// openNetwork creates the pool of connections to other nodes.
func (n *Node) openNetwork(self member.Member) (err error) {
	n.streams = peers.NewStreamListener(n.peerListener.Addr())

	cfg := n.cfg.Peers
	cfg.Self = self
	options := peers.Options{
		Streams: n.streams.Add,
		Member:  n.gossip.Member,
		Status:  adminBackend{n}.statusJSON,
		Pulls:   adminBackend{n}.pullsJSON,
	}
	n.network, err = peers.New(cfg, n.trust, options, n.log)
	return err
}

// conn returns the gRPC connection to the peer at address, dialing it on first use.
func (n *Node) conn(address string) (grpc.ClientConnInterface, error) { return n.network.Conn(address) }

func (n *Node) openPeerServer() {
	s := grpc.NewServer(n.network.ServerOptions()...)
	n.network.Register(s)
	n.trust.Register(s)
	n.tracker.Register(s, n.mirror, n.transfers)
	n.transfers.RegisterService(s)
	n.peerServer = s
}

// isServer reports whether a node advertises itself as a server in gossip. This is only a routing hint and must not be
// used for authorization.
func (n *Node) isServer(id string) bool {
	m, ok := n.gossip.Member(id)
	return ok && m.Server
}
