package peers

import (
	"errors"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestErrorsSurviveTheWire(t *testing.T) {
	d := oci.FromBytes(oci.SHA256, nil)
	for _, c := range errorCodes {
		if got := DecodeError(EncodeError(c.err), "n1", d); !errors.Is(got, c.err) {
			t.Errorf("%v arrived as %v", c.err, got)
		}
	}
	got := DecodeError(EncodeError(&oci.TooManyRequestsError{RetryAfter: time.Minute}), "n1", d)
	if many, ok := errors.AsType[*oci.TooManyRequestsError](got); !ok || many.RetryAfter != time.Minute {
		t.Errorf("a limit of a minute arrived as %v", got)
	}
	if _, ok := errors.AsType[*oci.MismatchError](DecodeError(EncodeError(&oci.MismatchError{Digest: d}), "n1",
		d)); !ok {
		t.Error("a mismatch did not arrive as one")
	}
	if got := DecodeError(EncodeError(errors.New("without a code")), "n1", d); !errors.Is(got, oci.ErrUnavailable) {
		t.Errorf("an error without a code arrived as %v; want ErrUnavailable", got)
	}
}
