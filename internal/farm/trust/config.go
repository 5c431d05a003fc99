package trust

import (
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
)

// Mode says where a farm's certificates come from.
type Mode string

// The modes. A node in mode None has no Trust at all.
const (
	Auto      Mode = "auto"  // the farm has a CA of its own
	FromFiles Mode = "files" // a company's PKI provides certificates in files
	None      Mode = "none"  // no certificates: every host can be a member
)

// Files has the paths of this node's certificates and keys in mode FromFiles. The node reads the files again when they change.
type Files struct {
	CA   string // PEM: the CAs whose certificates are valid
	Cert string // PEM: this node's certificate, then intermediate certificates if there are any
	Key  string // PEM: the certificate's private key
	// GossipKey has keys of 32 bytes in hex or base64, one on each line. The first one encrypts, all of them decrypt.
	GossipKey string
}

// Config says which node this is. Dir and Farm are required, and Node too in mode Auto. All other fields have a default.
type Config struct {
	Dir   string // the node's data directory; trust keeps its files in trust/ below it
	Node  string // the node's id, 1 to 64 bytes of printable text; empty in mode FromFiles: the certificate has it
	Farm  string // the farm's name, 1 to 64 bytes of printable text
	Mode  Mode   // default Auto
	Files Files  // for mode FromFiles
	// Trusted has the ids of the nodes with the right to vote, in mode FromFiles. If it is empty, all nodes have it.
	Trusted []string

	Lifetime   time.Duration // of certificates; default 30 days
	Backdate   time.Duration // certificates are valid from this long before they are issued, because clocks differ; default 24 h
	RenewGrace time.Duration // how long after its expiry a certificate can still be renewed; default 90 days

	// ExpectedNode returns the id of the node whose peer port is at an address. Any other node is refused there. When it is nil or
	// reports false, any member is accepted. It must not block.
	ExpectedNode func(address string) (id string, ok bool)

	MaxHandshakes      int           // incoming handshakes at once; default 256
	MaxHandshakesPerIP int           // of these, from one IP address; default 64
	HandshakeTimeout   time.Duration // default 5 s

	// CatchUpTimeout is how long a node waits for the States of others at its start, and before it sends the seal key. Default 0.5 s.
	CatchUpTimeout time.Duration
}

// withDefaults returns a copy of c in which fields with the value zero have their defaults.
func (c Config) withDefaults() Config {
	setDefault(&c.Mode, Auto)
	setDefault(&c.Lifetime, 30*24*time.Hour)
	setDefault(&c.Backdate, 24*time.Hour)
	setDefault(&c.RenewGrace, 90*24*time.Hour)
	setDefault(&c.MaxHandshakes, 256)
	setDefault(&c.MaxHandshakesPerIP, 64)
	setDefault(&c.HandshakeTimeout, 5*time.Second)
	setDefault(&c.CatchUpTimeout, catchUpTimeout)
	return c
}

// setDefault sets a field to value if it has the zero value.
func setDefault[T comparable](field *T, value T) {
	var zero T
	if *field == zero {
		*field = value
	}
}

// validity returns the validity of certificates that this node issues at an epoch of the farm.
func (c Config) validity(epoch uint64) pki.Validity {
	return pki.Validity{Lifetime: c.Lifetime, Backdate: c.Backdate, Epoch: epoch}
}

// Validate checks that c has a data directory, valid names, a known mode with the files that it needs, and no negative
// durations or numbers. It returns all errors, joined, or nil.
func (c Config) Validate() error {
	var found []error
	if c.Dir == "" {
		found = append(found, errors.New("no data directory"))
	}
	if err := pki.CheckName(c.Farm); err != nil {
		found = append(found, fmt.Errorf("farm: %w", err))
	}
	if err := pki.CheckName(c.Node); err != nil && (c.Mode != FromFiles || c.Node != "") {
		found = append(found, fmt.Errorf("node: %w", err))
	}
	switch c.Mode {
	case Auto, "":
	case FromFiles:
		if c.Files.CA == "" || c.Files.Cert == "" || c.Files.Key == "" || c.Files.GossipKey == "" {
			found = append(found, errors.New("mode files needs files with the CAs, the certificate, its key and the gossip key"))
		}
	default:
		found = append(found, fmt.Errorf("no trust in mode %q", c.Mode))
	}
	if min(c.Lifetime, c.Backdate, c.RenewGrace, c.HandshakeTimeout, c.CatchUpTimeout) < 0 || min(c.MaxHandshakes, c.MaxHandshakesPerIP) < 0 {
		found = append(found, errors.New("a duration or number is negative"))
	}
	return errors.Join(found...)
}
