// Package hosted serves the repositories that clients push to the farm. These repositories have no upstream.
//
// Registry is the main type. An Upload receives a blob, a Rule configures retention, and a CatalogGuard protects blobs
// when the catalog changes. Start with registry.go, then upload.go for pushes and resolve.go for pulls.
//
// A push has three steps. Registry.StartUpload begins receiving a blob. Upload.Commit replicates the blob and adds a
// repository link to the catalog. Registry.PutManifest replicates the manifest and sets its tags. The last two steps
// return only when enough servers have stored the data. Metadata is written after the data it refers to, so clients
// never see a partial push.
//
// A pull resolves a tag or a repository link in the catalog. Other packages then fetch the data from any node that has
// it, as they do for upstream content.
//
// A deletion removes an image from its repository at once, but first records it in the catalog's settings, which keeps
// its data on the servers (undoable.go and deletions.go; ADR 59). Registry.Restore undoes the deletion. Registry.Erase,
// Registry.MakeRoom and the end of Config.UndoPeriod make it permanent.
//
// Garbage collection removes unreferenced repository links, and then blobs with no remaining links.
//
// Package catalog stores the metadata, and package replicas copies blobs between servers. Only servers make changes;
// agents resolve names and forward pushes using package relay. A Registry is safe for concurrent use.
package hosted
