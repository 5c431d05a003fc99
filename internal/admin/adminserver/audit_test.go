package adminserver_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// rejectingBackend is a Backend that rejects all image commands.
type rejectingBackend struct{ adminserver.Backend }

func (rejectingBackend) RunImageCommand(context.Context, imageapi.Command, imageapi.Request) (imageapi.Result, error) {
	return imageapi.Result{}, imageapi.ErrRefused
}

func TestAuditLogRecordsChangesWithoutSecrets(t *testing.T) {
	cfg := adminserver.Default()
	cfg.UnixSocket = true
	cfg.Audit = &adminserver.AuditLog{Path: filepath.Join(t.TempDir(), "audit.log")}
	h := adminserver.New(cfg, rejectingBackend{newTrustFarm()}, nil, slog.New(slog.DiscardHandler))

	get(h, "/v1/trust/tokens?expires=1m", post)
	get(h, "/v1/trust/tokens/revoke?id="+secret, post)
	for _, command := range []string{"list", "pin"} {
		get(h, "/v1/images/"+command, func(r *http.Request) {
			r.Method = http.MethodPost
			r.Body = io.NopCloser(strings.NewReader(`{"images":["app:1"]}`))
		})
	}

	raw, err := os.ReadFile(cfg.Audit.Path)
	lines := strings.Split(string(raw), "\n")
	if len(lines) != 3 ||
		!strings.HasSuffix(lines[0], `"client":"unix socket","path":"/v1/trust/tokens","query":"expires=1m"}`) ||
		!strings.HasSuffix(lines[1], `"path":"/v1/images/pin","request":{"images":["app:1"]},"error":"refused"}`) {
		t.Errorf("audit log = %s, %v; want 2 records: the token creation and the rejected pin", raw, err)
	}
}

func TestAuditLogRecordsBackupCaller(t *testing.T) {
	cfg := adminserver.Default()
	cfg.UnixSocket = true
	cfg.Audit = &adminserver.AuditLog{Path: filepath.Join(t.TempDir(), "audit.log")}
	f := &catalogFarm{testFarm: newFarm(testMember{id: "a"}), backup: []byte("secret")}
	c := serveOnSocket(t, adminserver.New(cfg, f, nil, discardLogger()))
	c.UserAgent = "p2pctl (sudo by ann)"

	if _, err := c.BackUpCatalog(t.Context(), io.Discard); err != nil {
		t.Fatal(err)
	}

	want := fmt.Sprintf(`"uid":%d,"user_agent":"p2pctl (sudo by ann)","path":"/v1/catalog/backup"}`, os.Geteuid())
	if raw, err := os.ReadFile(cfg.Audit.Path); !strings.Contains(string(raw), want) {
		t.Errorf("audit log = %s, %v; want it to contain %s", raw, err, want)
	}
}

func TestAuditLogThrottlesAuthFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := adminserver.Default()
		cfg.Token = "the-admin-token-of-a-node"
		cfg.Audit = &adminserver.AuditLog{Path: filepath.Join(t.TempDir(), "audit.log")}
		h := adminserver.New(cfg, newTrustFarm(), nil, discardLogger())

		for range 100 {
			get(h, "/v1/trust/tokens?id=guess", bearer("Bearer guess"))
		}

		raw, err := os.ReadFile(cfg.Audit.Path)
		log := string(raw)
		if strings.Count(log, "\n") != 7 ||
			!strings.Contains(log, "wrong admin token (consecutive failed attempts: 64)") ||
			strings.Contains(log, "guess") {
			t.Errorf("audit log after 100 failed attempts = %s, %v; want 7 records that omit the token", log, err)
		}
	})
}

// blockBackend is a Backend that responds to every image command by reporting that digest is blocked.
type blockBackend struct {
	adminserver.Backend
	digest oci.Digest
}

func (b blockBackend) RunImageCommand(context.Context, imageapi.Command, imageapi.Request) (imageapi.Result, error) {
	return imageapi.Result{Blocks: []imageapi.Block{{Digest: b.digest}}}, nil
}

func TestBlockImageLogsDigest(t *testing.T) {
	digest, err := oci.ParseDigest("sha256:" + strings.Repeat("a", 64))
	if err != nil {
		t.Fatal(err)
	}

	cfg := adminserver.Default()
	cfg.UnixSocket = true
	var log strings.Builder
	h := adminserver.New(cfg, blockBackend{newTrustFarm(), digest}, nil,
		slog.New(slog.NewTextHandler(&log, nil)))

	get(h, "/v1/images/block", func(r *http.Request) {
		r.Method = http.MethodPost
		r.Body = io.NopCloser(strings.NewReader(`{"images":["app:1"]}`))
	})
	if want := "block=" + digest.String(); !strings.Contains(log.String(), want) {
		t.Errorf("log = %s; want it to contain %s", &log, want)
	}
}
