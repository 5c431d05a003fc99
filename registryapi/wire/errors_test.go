package wire

import (
	"net/http/httptest"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// Retry-After is capped at 1s for clients such as Podman, which wait that long before falling back to the upstream.
func TestRetryAfterIsCappedForPodmanLikeClients(t *testing.T) {
	for userAgent, want := range map[string]string{
		"docker/20.10.24 go/go1.19":                       "60",
		"containerd/1.6.20":                               "60",
		"containers/5.23.1 (github.com/containers/image)": "1",
		"skopeo/1.9.3":                                    "1",
		"Buildah/1.28.2":                                  "1",
	} {
		w := httptest.NewRecorder()
		ErrorFor(&oci.TooManyRequestsError{RetryAfter: time.Minute}, KindManifest).ForClient(userAgent).Write(w)
		got := w.Header().Get("Retry-After")
		if got != want {
			t.Errorf("Retry-After for %q = %s; want %s", userAgent, got, want)
		}
	}
}
