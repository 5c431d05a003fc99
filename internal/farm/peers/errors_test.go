package peers

import (
	"errors"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestErrorEncodingRoundTrip(t *testing.T) {
	d := oci.FromBytes(oci.SHA256, nil)
	for _, c := range errorCodes {
		if got := DecodeError(EncodeError(c.err), "n1", d); !errors.Is(got, c.err) {
			t.Errorf("round trip of error %q = %v; want the same error", c.err, got)
		}
	}

	got := DecodeError(EncodeError(&oci.TooManyRequestsError{RetryAfter: time.Minute}), "n1", d)
	if many, ok := errors.AsType[*oci.TooManyRequestsError](got); !ok || many.RetryAfter != time.Minute {
		t.Errorf("round trip of TooManyRequestsError = %v; want the same type with a RetryAfter of 1m", got)
	}

	if _, ok := errors.AsType[*oci.MismatchError](DecodeError(EncodeError(&oci.MismatchError{Digest: d}), "n1",
		d)); !ok {
		t.Error("round trip of MismatchError returned a different type; want *oci.MismatchError")
	}

	if got := DecodeError(EncodeError(errors.New("without a code")), "n1", d); !errors.Is(got, oci.ErrUnavailable) {
		t.Errorf("round trip of an unknown error = %v; want ErrUnavailable", got)
	}
}
