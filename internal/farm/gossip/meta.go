package gossip

import (
	"errors"
	"fmt"
	"net/netip"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

// Limits for the announced texts. With them, the metadata fits into the 512 bytes that memberlist allows.
const (
	maxMetaBytes = 512
	maxIDBytes   = 64
	maxTextBytes = 64 // for each of farm, boot id, zone and version
	maxPadding   = 32
)

// encodeMeta encodes the metadata that a member announces about itself, with the given number of padding bytes. It
// fails when a text or the whole result is too long, an address is invalid, or the state is one that a member cannot
// announce, such as Gone.
func encodeMeta(m member.Member, farm string, padding int) ([]byte, error) {
	if err := validateTexts(m.ID, farm, m.Name, m.BootID, m.Zone, m.Version); err != nil {
		return nil, err
	}
	state, ok := stateToWire[m.State]
	if !ok {
		return nil, fmt.Errorf("a member cannot say that it is %q", m.State)
	}
	meta := &gossippb.Meta{
		Farm: farm, BootId: m.BootID, Zone: m.Zone, Version: m.Version, State: state,
		Egress: m.Egress, ProtocolMin: m.ProtoMin, ProtocolMax: m.ProtoMax, Epoch: m.Epoch,
		Name: m.Name, Server: m.Server, Revocations: m.Revocations,
		Padding: make([]byte, padding),
	}
	for _, address := range []string{m.PeerAddr, m.PeerAddr6} {
		if err := setPeerAddr(meta, address); err != nil {
			return nil, err
		}
	}
	raw, err := proto.Marshal(meta)
	if err == nil && len(raw) > maxMetaBytes {
		err = fmt.Errorf("metadata of %d bytes; at most %d fit", len(raw), maxMetaBytes)
	}
	return raw, err
}

// validateTexts returns an error when the node ID id is empty or longer than maxIDBytes, when one of texts is longer
// than maxTextBytes, or when any of them is not valid UTF-8.
func validateTexts(id string, texts ...string) error {
	if id == "" || len(id) > maxIDBytes || !utf8.ValidString(id) {
		return fmt.Errorf("node id %.80q: want 1 to %d bytes of text", id, maxIDBytes)
	}
	for _, text := range texts {
		if len(text) > maxTextBytes || !utf8.ValidString(text) {
			return fmt.Errorf("%.80q: want at most %d bytes of text", text, maxTextBytes)
		}
	}
	return nil
}

// setPeerAddr sets the IPv4 or IPv6 address in meta. It does nothing for "". It fails when address is not ip:port or
// has an IPv6 zone, or when meta already has an address of that family.
func setPeerAddr(meta *gossippb.Meta, address string) error {
	if address == "" {
		return nil
	}
	a, err := netip.ParseAddrPort(address)
	if err != nil {
		return fmt.Errorf("peer address %q: want ip:port", address)
	}
	ip, port := a.Addr().Unmap(), uint32(a.Port())
	switch {
	case ip.Is4() && meta.PeerIpv4 == nil:
		meta.PeerIpv4, meta.PeerIpv4Port = ip.AsSlice(), port
	case ip.Is6() && ip.Zone() == "" && meta.PeerIpv6 == nil:
		meta.PeerIpv6, meta.PeerIpv6Port = ip.AsSlice(), port
	default:
		return fmt.Errorf("peer address %q: want one IPv4 and one IPv6 address at most, without zones", address)
	}
	return nil
}

// decodeMeta decodes the metadata that a member announced about itself. It returns the member and the name of its farm.
// It fails when raw is too long or invalid. An unknown state, of a later release, becomes Joining.
func decodeMeta(id, gossipAddr string, raw []byte) (member.Member, string, error) {
	if len(raw) > maxMetaBytes {
		return member.Member{}, "", fmt.Errorf("metadata of %d bytes", len(raw))
	}
	var meta gossippb.Meta
	if err := proto.Unmarshal(raw, &meta); err != nil {
		return member.Member{}, "", errors.New("metadata that is not Pullonce's")
	}
	if err := validateTexts(id, meta.Farm, meta.Name, meta.BootId, meta.Zone, meta.Version); err != nil {
		return member.Member{}, "", err
	}
	m := member.Member{
		ID: id, BootID: meta.BootId, Zone: meta.Zone, Version: meta.Version, GossipAddr: gossipAddr,
		Name: meta.Name, Server: meta.Server, Revocations: meta.Revocations,
		// The default is for states that only later releases know.
		State: member.Joining, Egress: meta.Egress, ProtoMin: meta.ProtocolMin, ProtoMax: meta.ProtocolMax, Epoch: meta.Epoch,
	}
	if state, ok := stateFromWire[meta.State]; ok {
		m.State = state
	}
	four, err4 := peerAddr(meta.PeerIpv4, meta.PeerIpv4Port, 4)
	six, err6 := peerAddr(meta.PeerIpv6, meta.PeerIpv6Port, 16)
	if err := errors.Join(err4, err6); err != nil {
		return member.Member{}, "", err
	}
	m.PeerAddr, m.PeerAddr6 = four, six
	if four == "" {
		m.PeerAddr, m.PeerAddr6 = six, ""
	}
	return m, meta.Farm, nil
}

// peerAddr converts the bytes of an IP address and a port to ip:port. It returns "" when raw is empty. It fails when
// raw does not have size bytes (4 for IPv4, 16 for IPv6) or the port is above 65535.
func peerAddr(raw []byte, port uint32, size int) (string, error) {
	if len(raw) == 0 {
		return "", nil
	}
	ip, ok := netip.AddrFromSlice(raw)
	if !ok || len(raw) != size || ip.Is4In6() || port > 0xffff {
		return "", fmt.Errorf("peer address of %d bytes, port %d", len(raw), port)
	}
	return netip.AddrPortFrom(ip, uint16(port)).String(), nil
}

var stateToWire = map[member.State]gossippb.State{
	member.Joining:  gossippb.State_STATE_JOINING,
	member.Active:   gossippb.State_STATE_ACTIVE,
	member.Draining: gossippb.State_STATE_DRAINING,
}

var stateFromWire = map[gossippb.State]member.State{
	gossippb.State_STATE_JOINING:  member.Joining,
	gossippb.State_STATE_ACTIVE:   member.Active,
	gossippb.State_STATE_DRAINING: member.Draining,
}
