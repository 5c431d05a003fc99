package pushapi_test

import (
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

// A stateCounter counts the syncs of upload state files.
type stateCounter struct {
	disk.Kernel
	syncs atomic.Int64
}

func (c *stateCounter) Sync(f *os.File) error {
	if strings.Contains(f.Name(), ".state") {
		c.syncs.Add(1)
	}
	return c.Kernel.Sync(f)
}

// A PATCH acknowledges resumable data, so it saves the upload's state. The final PUT has no use for it.
func TestUploadSavesStateOnlyForPatch(t *testing.T) {
	counter := &stateCounter{}
	f := registrytest.NewHosted(t, func(c *blobstore.Config) { c.Syscalls = counter })
	p := registrytest.Pusher{
		T:      t,
		Server: registrytest.ServeHosted(t, registrytest.HostedConfig(), f),
		Repo:   registrytest.HostedPrefix + "/team/app",
	}

	location := p.Want(202, "PATCH", p.Start(), strings.NewReader("da")).Header.Get("Location")
	if syncs := counter.syncs.Load(); syncs != 1 {
		t.Errorf("PATCH synced the state %d times; want 1", syncs)
	}

	d := oci.FromBytes(oci.SHA256, []byte("data"))
	p.Want(201, "PUT", registrytest.WithDigest(location, d), strings.NewReader("ta"))
	if syncs := counter.syncs.Load(); syncs != 1 {
		t.Errorf("PATCH and PUT synced the state %d times; want 1", syncs)
	}
}
