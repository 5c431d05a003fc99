package gossip

import (
	"errors"
	"fmt"
	"net/netip"
	"unicode/utf8"

	"github.com/hashicorp/memberlist"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
)

const (
	maxTextBytes = 64 // per metadata string
	maxPadding   = 32
)

var stateToWire = map[member.State]gossippb.State{
	member.Joining:  gossippb.State_STATE_JOINING,
	member.Active:   gossippb.State_STATE_ACTIVE,
	member.Draining: gossippb.State_STATE_DRAINING,
}

// encodeMeta encodes a live member's metadata, with the given number of padding bytes.
func encodeMeta(m member.Member, padding int) ([]byte, error) {
	if !m.Alive() {
		return nil, fmt.Errorf("cannot announce a member in the state %q: only live members can be announced", m.State)
	}
	if err := validateMember(m); err != nil {
		return nil, err
	}

	meta := toWire(m)
	meta.Padding = make([]byte, padding)
	raw := marshal(meta)
	if len(raw) > memberlist.MetaMaxSize {
		return nil, fmt.Errorf("node metadata is %d bytes, but the limit is %d", len(raw), memberlist.MetaMaxSize)
	}

	return raw, nil
}

// decodeMeta decodes and validates metadata from encodeMeta.
func decodeMeta(id, gossipAddr string, raw []byte) (member.Member, error) {
	var meta gossippb.Meta
	if err := proto.Unmarshal(raw, &meta); err != nil {
		return member.Member{}, errors.New("the member's metadata was not created by a Pullonce node")
	}
	return fromWire(id, gossipAddr, &meta)
}

func toWire(m member.Member) *gossippb.Meta {
	return &gossippb.Meta{
		Name:           m.Name,
		Server:         m.Server,
		BootId:         m.BootID,
		Zone:           m.Zone,
		Version:        m.Version,
		State:          stateToWire[m.State],
		Egress:         m.Egress,
		ProtocolMin:    m.ProtoMin,
		ProtocolMax:    m.ProtoMax,
		PeerAddress:    m.PeerAddr,
		PeerAddress6:   m.PeerAddr6,
		Token:          m.Token,
		Revocations:    m.Revocations,
		Impaired:       m.Impaired,
		CatalogVersion: m.CatalogVersion,
		PlanVersion:    m.PlanVersion,
		FastStart:      m.FastStart,
		WrittenCatalog: m.WrittenCatalog,
		Retention:      m.Retention,
	}
}

func fromWire(id, gossipAddr string, meta *gossippb.Meta) (member.Member, error) {
	m := member.Member{
		ID:             id,
		GossipAddr:     gossipAddr,
		Name:           meta.GetName(),
		Server:         meta.GetServer(),
		BootID:         meta.GetBootId(),
		Zone:           meta.GetZone(),
		Version:        meta.GetVersion(),
		Egress:         meta.GetEgress(),
		ProtoMin:       meta.GetProtocolMin(),
		ProtoMax:       meta.GetProtocolMax(),
		PeerAddr:       meta.GetPeerAddress(),
		PeerAddr6:      meta.GetPeerAddress6(),
		Token:          meta.GetToken(),
		Revocations:    meta.GetRevocations(),
		Impaired:       meta.GetImpaired(),
		CatalogVersion: meta.GetCatalogVersion(),
		PlanVersion:    meta.GetPlanVersion(),
		FastStart:      meta.GetFastStart(),
		WrittenCatalog: meta.GetWrittenCatalog(),
		Retention:      meta.GetRetention(),
		State:          member.Joining, // fallback for states added in later releases
	}

	for state, wire := range stateToWire {
		if wire == meta.GetState() {
			m.State = state
		}
	}

	return m, validateMember(m)
}

func validateMember(m member.Member) error {
	if m.ID == "" {
		return errors.New("node id is empty")
	}
	for _, text := range []string{m.ID, m.Name, m.BootID, m.Zone, m.Version, m.Token, m.WrittenCatalog} {
		if len(text) > maxTextBytes || !utf8.ValidString(text) {
			return fmt.Errorf("%.80q must be valid UTF-8 of at most %d bytes", text, maxTextBytes)
		}
	}

	for _, address := range []string{m.PeerAddr, m.PeerAddr6, m.GossipAddr} {
		if address == "" {
			continue
		}
		a, err := netip.ParseAddrPort(address)
		if err != nil || a.Addr().Zone() != "" {
			return fmt.Errorf("invalid address %.80q: expected ip:port without an IPv6 zone", address)
		}
	}

	return nil
}

// marshal encodes m. It cannot fail, provided that the strings in m have passed validateMember.
func marshal(m proto.Message) []byte {
	raw, _ := proto.Marshal(m)
	return raw
}
