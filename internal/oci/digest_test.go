package oci_test

import (
	"encoding/json"
	"errors"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

// The digests of "abc", from FIPS 180-4's examples.
const (
	abc256 = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
	abc512 = "sha512:ddaf35a193617abacc417349ae20413112e6fa4e89a97ea20a9eeee64b55d39a" +
		"2192992a274fc1a836ba3c23a3feebbd454d4423643ce80e2a9ac94fa54ca49f"
)

func TestDigestMatchesFIPSTestVectors(t *testing.T) {
	for algorithm, want := range map[string]string{oci.SHA256: abc256, oci.SHA512: abc512} {
		d := oci.FromBytes(algorithm, []byte("abc"))
		if d.String() != want {
			t.Errorf("FromBytes(%s, abc) = %s; want %s", algorithm, d, want)
		}
		if got := oci.MustDigest(want); got != d {
			t.Errorf("MustDigest(%s) = %s; want it equal to FromBytes", want, got)
		}

		h := d.New()
		_, _ = h.Write([]byte("abc"))
		if got := oci.FromHash(algorithm, h); got != d {
			t.Errorf("FromHash after New = %s; want %s", got, d)
		}

		if d.Algorithm() != algorithm || d.Algorithm()+":"+d.Hex() != want || d.IsZero() {
			t.Errorf("digest %s: Algorithm() = %q, Hex() = %q, IsZero() = %v; want a nonzero digest split at the colon",
				d, d.Algorithm(), d.Hex(), d.IsZero())
		}
	}
}

func TestParseDigestRejectsInvalidInput(t *testing.T) {
	hex := abc256[len("sha256:"):]
	for _, text := range []string{
		"", ":", "sha256", "sha256:", hex, "sha256:" + hex[1:], "sha256:" + hex + "0", "sha256:" + strings.ToUpper(hex),
		"SHA256:" + hex, "sha512:" + hex, "md5:" + hex[:32], "sha384:" + strings.Repeat("0", 96), "sha256 :" + hex,
		"sha256:" + hex[1:] + "g", "sha256:" + hex[1:] + "/", "sha256+b64:" + hex, "sha256:" + hex[2:] + "\x00\x00",
		"sha256:sha256:" + hex, " " + abc256, abc256 + "\n", "../../etc/passwd", "sha256:../" + hex[3:],
	} {
		if d, err := oci.ParseDigest(text); !errors.Is(err, oci.ErrDigestInvalid) || !d.IsZero() {
			t.Errorf("ParseDigest(%q) = %q, %v; want ErrDigestInvalid", text, d, err)
		}
	}
}

func TestParseDigestTruncatesInputInError(t *testing.T) {
	long := strings.Repeat("x", 1<<20)
	for _, text := range []string{long, long + ":" + long, "sha256:" + long} {
		_, err := oci.ParseDigest(text)
		if err == nil {
			t.Fatalf("ParseDigest(%d bytes) succeeded; want an error", len(text))
		}
		if len(err.Error()) > 300 {
			t.Errorf("ParseDigest(%d bytes) returned a %d-byte error; want at most 300", len(text), len(err.Error()))
		}
	}
}

func TestMustDigestPanicsForInvalidText(t *testing.T) {
	defer func() {
		if recover() == nil {
			t.Error("MustDigest(\"x\") returned; want a panic")
		}
	}()
	oci.MustDigest("x")
}

func TestDigestZeroValue(t *testing.T) {
	var d oci.Digest
	if !d.IsZero() || d.String() != "" || d.Algorithm() != "" || d.Hex() != "" {
		t.Errorf("zero Digest: String = %q, Algorithm = %q, Hex = %q; want all empty", d, d.Algorithm(), d.Hex())
	}

	raw, err := json.Marshal(d)
	if err != nil || string(raw) != `""` {
		t.Errorf("Marshal(zero Digest) = %s, %v; want an empty JSON string", raw, err)
	}

	back := oci.MustDigest(abc256)
	if err := json.Unmarshal(raw, &back); err != nil || !back.IsZero() {
		t.Errorf("Unmarshal(%s) = %q, %v; want the zero Digest", raw, back, err)
	}
}

func TestDigestJSONRoundTrip(t *testing.T) {
	type holder struct {
		D oci.Digest `json:"d"`
	}
	want := holder{oci.MustDigest(abc512)}
	raw, err := json.Marshal(want)
	if err != nil {
		t.Fatal(err)
	}

	var got holder
	if err := json.Unmarshal(raw, &got); err != nil || got != want {
		t.Errorf("Unmarshal(%s) = %v, %v; want %v", raw, got, err, want)
	}

	if err := json.Unmarshal([]byte(`{"d":"sha256:12"}`), &got); !errors.Is(err, oci.ErrDigestInvalid) {
		t.Errorf("Unmarshal(invalid digest) = %v; want ErrDigestInvalid", err)
	}
	if got != want {
		t.Errorf("digest after a failed Unmarshal = %v; want it unchanged", got)
	}
}

func FuzzParseDigest(f *testing.F) {
	for _, seed := range []string{
		abc256, abc512, "", "sha256:", "sha256:" + strings.Repeat("f", 64), "sha256:../..", "a:b:c",
	} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		d, err := oci.ParseDigest(text)
		if err != nil {
			if !errors.Is(err, oci.ErrDigestInvalid) || !d.IsZero() {
				t.Fatalf("ParseDigest(%q) = %q, %v; want the zero Digest and ErrDigestInvalid", text, d, err)
			}
			return
		}

		if d.String() != text || strings.ContainsAny(text, "/\\. \x00") {
			t.Fatalf("ParseDigest(%q) = %q; want the input unchanged and safe to use in a file path", text, d)
		}
		if want := d.New().Size() * 2; len(d.Hex()) != want {
			t.Fatalf("%q has %d hex digits; want %d", d, len(d.Hex()), want)
		}

		raw, err := d.MarshalText()
		var back oci.Digest
		if err != nil || back.UnmarshalText(raw) != nil || back != d {
			t.Fatalf("text round trip of %q = %q; want the same digest", d, back)
		}
	})
}
