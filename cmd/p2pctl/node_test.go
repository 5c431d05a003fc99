package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// startNode implements the script command "node DIR SOCKET", which serves the admin API on a unix socket until the
// script finishes. "node DIR http" listens on a loopback address instead and sets P2PCTL_ADDRESS. The files in DIR
// determine the responses; see fileNode.
func startNode(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) != 2 {
		ts.Fatalf("usage: node DIR SOCKET|http")
	}

	dir := ts.MkAbs(args[0])
	cfg := adminserver.Default()
	network := "unix"
	address := ts.MkAbs(args[1])
	if args[1] == "http" {
		network = "tcp"
		address = "127.0.0.1:0"
		cfg.Socket = "/run/p2pd/p2pd.sock"
	} else {
		cfg.UnixSocket = true
	}
	ts.Check(cfg.Validate())

	listener, err := net.Listen(network, address)
	ts.Check(err)
	if network == "tcp" {
		ts.Setenv(addressEnv, "http://"+listener.Addr().String())
	}

	log := slog.New(slog.DiscardHandler)
	server := adminserver.NewServer(adminserver.New(cfg, fileNode{dir: dir}, nil, log), log)
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = server.Serve(listener)
	}()

	ts.Defer(func() {
		_ = server.Close()
		<-served
	})
}

// fileNode is a fake adminserver.Backend that reads its responses from files in a directory, such as catalog.json,
// members.json and backup. It records the most recent change in the file "changes".
//
// Marker files inject errors:
//   - "quorum" rejects attempts to replace the catalog without force.
//   - "no-quorum" makes all changes and backups fail.
//   - "no-server" makes MissingHosts fail.
//   - "unknown" rejects every ID as unknown.
//   - "cut" interrupts a backup.
type fileNode struct {
	dir                  string
	adminserver.Images   // left nil because the scripts in testdata/farm test the image commands on real nodes
	adminserver.Archives // left nil because the scripts in testdata/farm test import and export on real nodes
	adminserver.Backups  // left nil for the same reason
	adminserver.Layers   // left nil because p2pctl never requests layers
	adminserver.Rotator  // left nil because the scripts in testdata/farm rotate the tokens of real nodes
	adminserver.Prober   // left nil because test/e2e tests p2pctl doctor
}

func (n fileNode) has(name string) bool {
	_, err := os.Stat(filepath.Join(n.dir, name))
	return err == nil
}

// read decodes the named JSON file into v. It leaves v unchanged if the file does not exist.
func (n fileNode) read(name string, v any) error {
	raw, err := os.ReadFile(filepath.Join(n.dir, name))
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = json.Unmarshal(raw, v)
	}
	return err
}

// mustRead is like read but panics on error, because a malformed file is a bug in the test.
func (n fileNode) mustRead(name string, v any) {
	if err := n.read(name, v); err != nil {
		panic(err)
	}
}

// change writes a description of a change to the file "changes". It fails if the file "no-quorum" or "unknown" exists.
func (n fileNode) change(format string, args ...any) error {
	switch {
	case n.has("no-quorum"):
		return fmt.Errorf("%w: no leader is known", adminapi.ErrNoQuorum)
	case n.has("unknown"):
		return fmt.Errorf("%w: no such id", adminapi.ErrUnknownID)
	}
	return os.WriteFile(filepath.Join(n.dir, "changes"), fmt.Appendf(nil, format+"\n", args...), 0o600)
}

// replaceCatalog records a change that replaces the catalog, unless the catalog has a quorum and force is not set.
func (n fileNode) replaceCatalog(force bool, format string, args ...any) error {
	if n.has("quorum") && !force {
		return adminapi.ErrHasQuorum
	}
	return n.change(format, args...)
}

func (fileNode) FormerBlocks() []imageapi.Block { return nil }

func (n fileNode) Ready() error { return nil }

func (n fileNode) NodeStatus() adminapi.NodeStatus {
	s := adminapi.NodeStatus{ID: "alpha-1f"}
	n.mustRead("node.json", &s)
	n.mustRead("trust.json", &s.Trust)
	return s
}

func (n fileNode) Members() (members []member.Member) {
	n.mustRead("members.json", &members)
	return members
}

func (n fileNode) MissingHosts(context.Context) (missing adminapi.MissingHosts) {
	if n.has("no-server") {
		return adminapi.MissingHosts{Err: errors.New("no server is running")}
	}
	n.mustRead("missing.json", &missing.Hosts)
	return missing
}

func (n fileNode) ReachedBy(context.Context, string) (bool, error) { return true, nil }

func (n fileNode) GatherStatus(context.Context, []member.Member) map[string]adminapi.NodeStatus {
	return nil
}

func (n fileNode) StatusOf(context.Context, string) (adminapi.NodeStatus, error) {
	return adminapi.NodeStatus{}, errors.New("connection refused")
}

func (n fileNode) CatalogStatus() (s adminapi.CatalogStatus) {
	n.mustRead("catalog.json", &s)
	return s
}

func (n fileNode) BackUpCatalog(_ context.Context, w io.Writer) error {
	if n.has("no-quorum") {
		return fmt.Errorf("%w: no leader is known", adminapi.ErrNoQuorum)
	}

	raw, err := os.ReadFile(filepath.Join(n.dir, "backup"))
	if err != nil {
		return err
	}
	if _, err := w.Write(raw); err != nil {
		return err
	}

	if n.has("cut") {
		return errors.New("input/output error")
	}
	return nil
}

func (n fileNode) CollectGarbage(_ context.Context, dryRun bool) (r adminapi.GarbageReport, err error) {
	err = errors.Join(n.change("collect %v", dryRun), n.read("garbage.json", &r))
	return r, err
}

func (n fileNode) RestoreCatalog(_ context.Context, opts adminapi.Restore) (r adminapi.RestoreReport, err error) {
	if opts.Backup != nil {
		raw, err := io.ReadAll(opts.Backup)
		if err != nil {
			return r, err
		}
		if !strings.HasPrefix(string(raw), "p2pcatl") {
			return r, fmt.Errorf("restore catalog: %w", adminapi.ErrBadBackup)
		}
		if err := os.WriteFile(filepath.Join(n.dir, "restored"), raw, 0o600); err != nil {
			return r, err
		}
	}

	err = errors.Join(n.replaceCatalog(opts.Force, "restore pre-rotation=%v force=%v", opts.PreRotation, opts.Force),
		n.read("restored.json", &r))
	return r, err
}

func (n fileNode) FarmCA() (string, error) {
	pem, err := os.ReadFile(filepath.Join(n.dir, "ca.pem"))
	return string(pem), err
}

func (n fileNode) Secret() (token.Secret, error) { return token.NewSecret(), n.change("secret") }

func (n fileNode) RevokeToken(_ context.Context, id string) (missed int, err error) {
	return 0, n.change("revoke token %s", id)
}

func (n fileNode) RevokeNode(_ context.Context, id string) (missed int, err error) {
	return 1, n.change("revoke %s", id)
}

// DrainProgress returns the progress that is stored in progress.json.
func (n fileNode) DrainProgress(context.Context, string) (d adminapi.Drain, err error) {
	err = n.read("progress.json", &d)
	return d, err
}

// DrainNode returns the initial progress from drain.json. If that file does not exist, the drain completes immediately.
func (n fileNode) DrainNode(_ context.Context, id string, cancel bool) (d adminapi.Drain, err error) {
	d.Drained = !cancel && !n.has("drain.json")
	return d, errors.Join(n.change("drain %s %v", id, cancel), n.read("drain.json", &d))
}

func (n fileNode) RemoveNode(_ context.Context, id string) error { return n.change("remove %s", id) }

func (n fileNode) Users(context.Context) (names []string, err error) {
	err = n.read("users.json", &names)
	return names, err
}

func (n fileNode) Accounts(context.Context) (accounts []adminapi.Account, err error) {
	err = n.read("accounts.json", &accounts)
	return accounts, err
}

func (n fileNode) SetUserExpiry(_ context.Context, name string, after time.Duration) error {
	return n.change("expire %s %v", name, after)
}

func (n fileNode) UsersThrough(_ context.Context, node string) (names []string, err error) {
	err = n.read("users-"+node+".json", &names)
	return names, err
}

// SetUsers records each user's name and the first seven characters of the password hash.
func (n fileNode) SetUsers(_ context.Context, htpasswd []byte, _ adminapi.UserOptions) error {
	var set strings.Builder
	for line := range strings.Lines(string(htpasswd)) {
		name, hash, ok := strings.Cut(strings.TrimSpace(line), ":")
		if !ok {
			return fmt.Errorf("%w: line without a hash", adminapi.ErrInvalid)
		}
		fmt.Fprintf(&set, " %s %.7s", name, hash)
	}

	return n.change("set users%s", set.String())
}

func (n fileNode) RemoveUser(_ context.Context, name string) error {
	return n.change("remove user %s", name)
}

func (n fileNode) Permissions(context.Context) ([]byte, error) {
	text, err := os.ReadFile(filepath.Join(n.dir, "permissions"))
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	return text, err
}

func (n fileNode) SetPermissions(_ context.Context, document []byte) error {
	return errors.Join(n.change("set permissions"), os.WriteFile(filepath.Join(n.dir, "permissions"), document, 0o600))
}
