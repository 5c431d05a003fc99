package wire

import (
	"net/http/httptest"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestClientsThatWaitForRetryAfterGetAShortOne(t *testing.T) {
	for userAgent, want := range map[string]string{
		"docker/20.10.24 go/go1.19":                       "60",
		"containerd/1.6.20":                               "60",
		"containers/5.23.1 (github.com/containers/image)": "1",
		"skopeo/1.9.3":                                    "1",
		"Buildah/1.28.2":                                  "1",
	} {
		w := httptest.NewRecorder()
		ErrorFor(&oci.TooManyRequestsError{RetryAfter: time.Minute}, KindManifest).ForClient(userAgent).Write(w)
		f := w.Header().Get("Retry-After")
		if f != want {
			t.Errorf("Retry-After for %q = %s; want %s", userAgent, f, want)
		}
	}
}
