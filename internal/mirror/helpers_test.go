package mirror_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

var latest = oci.Reference{Tag: "latest"}

// withFarmCredential gives the farm a credential that can read the private repository.
func withFarmCredential(_ *hub.Config, up *mirror.Upstream) {
	up.Client.Username, up.Client.Password = "farm", "f"
}

// withSharedRepositories gives the farm a credential, and shares all that it can read.
func withSharedRepositories(cfg *hub.Config, up *mirror.Upstream) {
	withFarmCredential(cfg, up)
	all, _ := access.ParsePattern("*")
	up.Shared = []access.Pattern{all}
}

// limitOnce makes the upstream answer the next request for ref with status 429. Nodes send the anonymous request first.
func (f *farm) limitOnce(ref oci.Reference) {
	f.registry.MustFault(hub.Fault{Ref: ref.String(), Do: hub.Status, Status: 429, Wait: tagTTL, Count: 1})
}

// useUpRateLimit makes the upstream answer all requests with status 429.
func (f *farm) useUpRateLimit() {
	f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 429, Wait: tagTTL})
}

// tokenOf returns a token of user for privateRepo, which the second node gets. It pushes the tag "t" for that.
func (f *farm) tokenOf(user string) string {
	f.t.Helper()
	f.put(privateRepo, "t", "")
	f.check(user, f.allow(1, user, privateRepo, oci.Reference{Tag: "t"}), nil)
	token, err := f.clients[1].PullToken(f.t.Context(), privateRepo)
	f.check("a token", err, nil)
	return token
}

// becomePrivate makes a node pull the tag latest of repo while repo is public. After that, only alice may read repo. No node knows that yet.
func (f *farm) becomePrivate(node int, repo oci.Repository) {
	f.t.Helper()
	f.registry.SetPublic(repo.Path)
	f.put(repo, "latest", "public")
	_, err := f.pull(node, "", repo, latest)
	f.check("a pull while the repository is public", err, nil)
	f.registry.SetReaders(repo.Path, "alice")
	f.registry.RevokeTokens()
}

// checkClosed reports an error if a node gives a manifest of privateRepo to a client without a login.
func (f *farm) checkClosed(node int, ref oci.Reference) {
	f.t.Helper()
	if got, err := f.pull(node, "", privateRepo, ref); err == nil {
		f.t.Errorf("a pull of %s without a login at node %d = %q; want an error", ref, node, got.Raw[len(manifest):])
	}
}

// runStore runs the store of node for a little more than a second. It writes its records to disk in that time.
func (f *farm) runStore(node int) {
	ctx, cancel := context.WithTimeout(f.t.Context(), 1100*time.Millisecond)
	defer cancel()
	_ = f.stores[node].Run(ctx)
}

// crash returns the index of a new node that starts with the files that node has now.
func (f *farm) crash(node int) int {
	f.t.Helper()
	dir := f.t.TempDir()
	f.check("CopyFS", os.CopyFS(dir, os.DirFS(f.dirs[node])), nil)
	f.mirrors = append(f.mirrors, f.start(dir))
	return len(f.mirrors) - 1
}

// restartWithoutIndex stops the only node of the farm, deletes its index.db, and starts it again.
func (f *farm) restartWithoutIndex() {
	f.t.Helper()
	dir := f.dirs[0]
	f.mirrors[0].Stop()
	if err := errors.Join(f.stores[0].Close(), os.Remove(filepath.Join(dir, "index.db"))); err != nil {
		f.t.Fatal(err)
	}
	f.mirrors, f.clients, f.stores, f.dirs = nil, nil, nil, nil
	f.mirrors = append(f.mirrors, f.start(dir))
}

// ask sends a node a question of another node.
func (f *farm) ask(node int, q tracker.Question) (tracker.Answer, error) {
	return f.mirrors[node].Document(f.t.Context(), q)
}

// askForTag sends the first node the question of another node about a tag of privateRepo.
func (f *farm) askForTag(token string, ref oci.Reference) (oci.Digest, error) {
	a, err := f.ask(0, tracker.Question{Kind: tracker.ResolveTag, Repository: privateRepo, Reference: ref, Token: token})
	return a.Digest, err
}

// as returns the context for one request of a user.
func (f *farm) as(user string) context.Context {
	return mirror.WithRequest(f.t.Context(), caller(user))
}

// putBlob pushes a blob to the registry and returns its digest.
func (f *farm) putBlob(repo oci.Repository, content string) oci.Digest {
	f.t.Helper()
	_, err := f.registry.PutBlob(repo.Path, []byte(content))
	f.check("PutBlob", err, nil)
	return oci.FromBytes(oci.SHA256, []byte(content))
}

// stat asks a node for the size of a blob as a user, and returns the error.
func (f *farm) stat(node int, user string, repo oci.Repository, d oci.Digest) error {
	_, err := f.mirrors[node].StatBlob(f.as(user), repo, d)
	return err
}

// tags asks a node for the tags of repo as a user, and returns the error.
func (f *farm) tags(node int, user string, repo oci.Repository) error {
	_, err := f.mirrors[node].Tags(f.as(user), repo, 0, "")
	return err
}
