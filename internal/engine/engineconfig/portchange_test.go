package engineconfig

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"testing"
)

var movedMirror = Mirror{Address: "127.0.0.1:5001", Upstreams: mirror.Upstreams}

const movedHost = "[host.\"http://127.0.0.1:5001\"]\n  capabilities = [\"pull\", \"resolve\"]\n"

func TestPortChangeReplacesPreviousAddress(t *testing.T) {
	const other = "[host.'https://mirror.test:5000']\n"
	for name, c := range map[string]struct {
		files map[string]string
		want  string
	}{
		"new file":      {nil, nodeHost},
		"existing file": {map[string]string{"first/ghcr.io/hosts.toml": other}, nodeHost + other},
		"copied file":   {map[string]string{"first/_default/hosts.toml": other}, copyHeader + nodeHost + other},
	} {
		t.Run(name, func(t *testing.T) {
			e, _ := twoHostsDirs(t, c.files)
			path := filepath.Join(e.Dir, "ghcr.io", hostsFile)
			apply(t, e, mirror)

			apply(t, e, movedMirror)
			checkFile(t, path, strings.Replace(c.want, nodeHost, movedHost, 1))

			apply(t, e, mirror)
			checkFile(t, path, c.want)

			undo(t, e)
			checkFile(t, path, c.files["first/ghcr.io/hosts.toml"])
		})
	}
}

func TestPortChangeKeepsUnrelatedMirrorOnOldPort(t *testing.T) {
	const added = "[host.'http://127.0.0.1:5000']\n"
	// Setup copies this file, which lists an unrelated mirror that has the same port as the node's old address.
	e, _ := twoHostsDirs(t, map[string]string{"second/docker.io/hosts.toml": "[host.'https://mirror.test:5000']\n"})
	path := filepath.Join(e.Dir, "ghcr.io", hostsFile)
	apply(t, e, mirror)
	apply(t, e, movedMirror)
	editFile(t, path, "", added)

	apply(t, e, movedMirror)
	checkFile(t, path, movedHost+added)

	undo(t, e)
	checkFile(t, path, added)
}

func TestPortChangeResumesAfterCrash(t *testing.T) {
	e, _ := twoHostsDirs(t, nil)
	apply(t, e, mirror)

	// Simulate a crash by writing only the undo record and the first file.
	changes, err := e.Plan(t.Context(), movedMirror)
	must(t, err)
	record, err := e.planRecord(changes, movedMirror.Address)
	must(t, err)
	must(t, errors.Join(record.write(), changes[0].write()))

	apply(t, e, movedMirror)
	for _, registry := range mirror.Upstreams {
		checkFile(t, filepath.Join(e.Dir, registry, hostsFile), movedHost)
	}
}

func TestUndoSucceedsAfterFailedPortChange(t *testing.T) {
	e, _ := twoHostsDirs(t, nil)
	apply(t, e, mirror)

	e.inspect = func(context.Context, Engine, Mirror) (prober, error) { return prober{}, ErrInactive }
	changes, err := e.Plan(t.Context(), movedMirror)
	must(t, err)
	if _, err := e.Apply(t.Context(), movedMirror, changes); !errors.Is(err, ErrInactive) {
		t.Fatalf("Apply = %v; want ErrInactive", err)
	}

	undo(t, e)
	checkFile(t, filepath.Join(e.Dir, "ghcr.io", hostsFile), "")
}

// Changing the node's port must preserve the configuration of a local registry that uses the old port.
func TestPortChangeKeepsRegistryOnOldPort(t *testing.T) {
	const own = "[host.'http://localhost:5000']\n"
	e, path := engineWith(t, "containerd", "certs.d/localhost:5000/hosts.toml", own)
	apply(t, e, mirror)
	apply(t, e, movedMirror)

	undo(t, e)
	checkFile(t, path, own)
}
