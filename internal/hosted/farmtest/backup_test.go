package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// An interruptedWriter calls interrupt before each write.
type interruptedWriter struct {
	data      bytes.Buffer
	interrupt func()
}

func (w *interruptedWriter) Write(p []byte) (int, error) {
	w.interrupt()
	return w.data.Write(p)
}

// Retention and CI jobs delete images at any time. The last image shares its layer with a deleted image.
func TestBackupOmitsImagesDeletedMeanwhile(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		testfarm.HostedAt(t, n, "a/large").PushImage("1", 18001, 8<<20) // exceeds the buffers of the connection
		temporary := testfarm.HostedAt(t, n, "b/temporary")
		unique := temporary.PushSmallImage(18002, "unique")
		shared := temporary.PushSmallImage(18003, "shared")
		blocked := temporary.PushSmallImage(18004, "blocked")
		testfarm.HostedAt(t, n, "c/release").PushSmallImage(18003, "1")

		backup := interruptedWriter{interrupt: sync.OnceFunc(func() {
			for _, m := range []testfarm.Document{unique, shared} {
				temporary.Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+m.Digest.String(), nil)
			}
			temporary.Want(http.StatusAccepted, http.MethodDelete,
				"/blobs/"+testfarm.Sum256(testfarm.RandomBytes(18003, 700)).String(), nil)
			testfarm.BlockImage(t, f, fmt.Sprint(temporary.Name, "@", blocked.Digest))
		})}
		summary, err := n.Admin().ExportImages(t.Context(), imageapi.Export{Hosted: true}, &backup)
		testfarm.NoError(t, err)
		if summary.Images != 2 || !strings.Contains(strings.Join(summary.Warnings, "\n"), "skipped 3 of 5") {
			t.Errorf("export summary = %+v; want 2 images and a warning about 3 images", summary)
		}

		f = testfarm.Start(t, testfarm.Options{Servers: 1})
		if got := testfarm.ImportInto(t, f, backup.data.Bytes(), imageapi.Import{}); len(got.Images) != 2 {
			t.Errorf("imported images = %+v; want 2", got.Images)
		}
		for _, name := range []string{"a/large", "c/release"} {
			testfarm.NoError(t, testfarm.HostedAt(t, f.Nodes[0], name).Pull("1"))
		}
	})
}
