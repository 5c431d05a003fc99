package node

import (
	"archive/tar"
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/archive"
)

// The fuzz tests in this file need a catalog and a store. Starting a node is slow, so each test uses one node for all
// of its inputs.

const (
	imageTemplate = `{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json",` +
		`"config":{"mediaType":"application/vnd.oci.image.config.v1+json",$0},"layers":[]}`
	imageEntry = `{"mediaType":"application/vnd.oci.image.manifest.v1+json",$1}`
)

// layoutOf returns a tar archive that contains the blobs and index.json. A fuzzer cannot guess digests, so the
// placeholders $0, $1 and so on expand to the digest and size of the corresponding blob.
func layoutOf(index string, blobs ...string) *bytes.Buffer {
	var layout bytes.Buffer
	var descriptors []string
	w := tar.NewWriter(&layout)

	for i, text := range append(blobs, index) {
		content := []byte(strings.NewReplacer(descriptors...).Replace(text))
		d := oci.FromBytes(oci.SHA256, content)
		name := "index.json"
		if i < len(blobs) {
			name = "blobs/sha256/" + d.Hex()
		}

		_ = w.WriteHeader(&tar.Header{Name: name, Size: int64(len(content))})
		_, _ = w.Write(content)
		descriptors = append(descriptors, fmt.Sprint("$", i), fmt.Sprintf(`"digest":%q,"size":%d`, d, len(content)))
	}

	_ = w.Close()
	return &layout
}

func entryNamed(entry, name string) string {
	return fmt.Sprintf(`%s,"annotations":{"org.opencontainers.image.ref.name":%q}}`,
		strings.TrimSuffix(entry, "}"), name)
}

// FuzzImport checks that an import either adds its images to their repositories, or is invalid and adds nothing.
func FuzzImport(f *testing.F) {
	const (
		indexEntry = `{"mediaType":"application/vnd.oci.image.index.v1+json",$2}`
		index      = `{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[` +
			imageEntry
	)
	missing := strings.Replace(imageEntry, "$1",
		fmt.Sprintf(`"digest":%q,"size":1`, oci.FromBytes(oci.SHA256, []byte("x"))), 1)
	referrer := strings.Replace(imageTemplate, "[]", `[],"subject":`+imageEntry, 1)

	f.Add(imageTemplate, index+"]}", entryNamed(indexEntry, "team/web:1"), "", false)
	f.Add(imageTemplate, index+","+missing+"]}", entryNamed(indexEntry, "1"), "farm.internal/web", true)
	f.Add(imageTemplate, referrer, entryNamed(imageEntry, "web:1")+","+strings.Replace(imageEntry, "$1", "$2", 1), "",
		false)
	f.Add(imageTemplate, "", entryNamed(imageEntry, "web:1")+","+missing, "", false)

	n := runNode(f)
	f.Fuzz(func(t *testing.T, first, second, entries, name string, partial bool) {
		im := archive.Import{Options: imageapi.Import{Name: name, Partial: partial}, Registry: n.hosted, Store: n.store}
		im.ParseName = func(text string) (oci.Image, error) {
			image, err := n.cfg.Registry.Names.Image(text)
			if err != nil {
				err = errors.Join(imageapi.ErrInvalid, err)
			}
			return image, err
		}

		before := fmt.Sprint(n.catalog.Local().Counts())
		names, err := im.Run(t.Context(), layoutOf(`{"manifests":[`+entries+`]}`, "{}", first, second))
		after := fmt.Sprint(n.catalog.Local().Counts())
		if err != nil && !errors.Is(err, imageapi.ErrInvalid) {
			t.Errorf("import failed with %v; want success or ErrInvalid", err)
		}
		if err != nil && after != before {
			t.Errorf("import failed with %v but modified the catalog; want no changes", err)
		}

		for _, image := range names {
			if parsed, err := oci.ParseImage(image.String()); err != nil || parsed != image {
				t.Errorf("import returned image name %v (parse error: %v); want a valid name", image, err)
			}
			_, err := n.hosted.ResolveManifest(t.Context(), n.hosted.StorageOf(image.Repository), image.Digest)
			if err != nil {
				t.Errorf("ResolveManifest(%v) after the import = %v; want nil", image, err)
			}
		}
	})
}

// FuzzDeployRequests checks that a user with deploy permission cannot read or change another team's pins.
func FuzzDeployRequests(f *testing.F) {
	const own, rival = "farm.internal/team/web:1", "farm.internal/rival/web:1"
	ctx := f.Context()
	n := runNode(f)
	admin := adminBackend{n}

	for _, name := range []string{own, rival} {
		layout := layoutOf(`{"manifests":[`+entryNamed(imageEntry, name)+`]}`, fmt.Sprintf(`{"author":%q}`, name),
			imageTemplate)
		if _, err := admin.ImportImages(ctx, imageapi.Import{}, layout); err != nil {
			f.Fatal(err)
		}
	}

	pinned, pinErr := admin.RunImageCommand(ctx, imageapi.SetPin, imageapi.Request{Images: []string{rival}})
	hash, hashErr := bcrypt.GenerateFromPassword([]byte("secret"), bcrypt.MinCost)
	usersErr := admin.SetUsers(ctx, fmt.Appendf(nil, "ci:%s\n", hash), adminapi.UserOptions{})
	permErr := admin.SetPermissions(ctx, []byte("rules: [{match: farm.internal/team/*, who: ci, allow: deploy}]"))
	if err := errors.Join(pinErr, hashErr, usersErr, permErr); err != nil {
		f.Fatal(err)
	}

	secret := pinned.Pins[0].Name
	othersPins := func() []imageapi.Pin {
		return slices.DeleteFunc(n.rollout.KnownPins(), func(p imageapi.Pin) bool {
			return strings.HasPrefix(p.Name.String(), "farm.internal/team/")
		})
	}
	want := fmt.Sprint(othersPins())
	api := n.withDeployAPI(http.NotFoundHandler())

	for _, command := range []string{"warm", "progress", "pin", "unpin", "inspect", "history", "previous", "list"} {
		f.Add(command, fmt.Sprintf(`{"images":[%q],"hosts":"50%%","ttl_seconds":1,"platforms":["linux/arm64"]}`, own))
		f.Add(command, fmt.Sprintf(`{"images":[%q],"Images":["localhost:5000/%s"],"ttl_seconds":1}`, own, rival))
		f.Add(command, fmt.Sprintf(`{"images":[%q]}`, own))
		f.Add(command, fmt.Sprintf(`{"images":[%q],"Images":["localhost:5000/%s"]}`, own, rival))
	}
	f.Add("pin", fmt.Sprintf(`{"images":["%s@%.6s"],"if_pinned":[%q]}`, own, secret.Digest.Hex(), rival))
	f.Add("warm", fmt.Sprintf(`{"images":[%q],"hold":true,"engine":true,"parallel":"1%%","ttl_seconds":1}`, own))

	f.Fuzz(func(t *testing.T, command, body string) {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/", strings.NewReader(body))
		r.URL.Path = "/v1/images/" + command
		r.TLS = &tls.ConnectionState{}
		r.SetBasicAuth("ci", "secret")
		w := httptest.NewRecorder()
		api.ServeHTTP(w, r)

		if w.Code == http.StatusUnauthorized || w.Code == http.StatusInternalServerError {
			t.Errorf("response = %d %s; want a status other than 401 or 500", w.Code, w.Body)
		}
		if hex := secret.Digest.Hex()[:12]; strings.Contains(w.Body.String(), hex) && !strings.Contains(body, hex) {
			t.Errorf("response = %s; want it to omit the digest of another team's image", w.Body)
		}
		if got := fmt.Sprint(othersPins()); got != want {
			t.Fatalf("other teams' pins = %s; want %s", got, want)
		}
	})
}
