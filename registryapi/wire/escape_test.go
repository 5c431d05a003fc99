package wire_test

import (
	"encoding/json"
	"net/http/httptest"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

// Engines decode an error response and print its text to a terminal.
func TestErrorEscapesControlCharacters(t *testing.T) {
	f := wire.ErrorFor(&oci.StatusError{Status: 412, Message: "\x1b[2Jgesperrt\r\n\u009b\u202e: \"größe\" 禁止"},
		wire.KindManifest)
	f.Detail = "a\x7fb"
	response := httptest.NewRecorder()
	f.Write(response)

	var body struct {
		Errors [1]struct{ Message, Detail string }
	}
	if err := json.Unmarshal(response.Body.Bytes(), &body); err != nil {
		t.Fatal(err)
	}
	if got, want := body.Errors[0].Message, `\x1b[2Jgesperrt\r\n\u009b\u202e: "größe" 禁止`; got != want {
		t.Errorf("message = %q; want %q", got, want)
	}
	if got, want := body.Errors[0].Detail, `a\x7fb`; got != want {
		t.Errorf("detail = %q; want %q", got, want)
	}
}
