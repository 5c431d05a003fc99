package adminserver

// descriptions explains the behaviour that an endpoint's summary and schemas do not show. The keys are routes without
// their query.
var descriptions = map[string]string{
	"GET /readyz": "The status is 200 once the node has joined its farm and received the current pins. On a server, " +
		"the local copies of the catalog and of pushed images must also be up to date. Until then, the status is " +
		"503, and the response contains the reason. A node can serve pulls before it is ready.",

	"GET /v1/status": "The node waits until all members have responded or the timeout expires. With brief=true, " +
		"the members field contains only the 50 least healthy nodes. docs/runbook.md explains each kind of warning.",

	"GET /v1/pulls": "Use node to list another node's pulls, image to filter by name, or id to get a single pull " +
		"with its layers. The response omits all image names if you connect from another host. It includes the names " +
		"of private images only if you use the Unix socket or the admin token. Only a server can show the names of " +
		"private images that were pulled on other nodes.",

	"GET /v1/audit": "Only a server answers. The image parameter accepts a repository, an image name or a digest, " +
		"and since accepts an RFC 3339 time. Without a quorum, the response has the field stale.",

	"GET /v1/catalog/backup": "Verify the download against the HTTP trailer 'Content-Digest: sha-256=:…:' " +
		"(RFC 9530). If the trailer is missing or the checksum does not match, the backup is incomplete.",

	"POST /v1/catalog/restore": "The source parameter selects the data to restore. 'pre-rotation' is the copy of the " +
		"previous catalog that the servers saved when you replaced the farm's tokens. 'newest' is the most recent " +
		"copy on any server, or the pre-rotation copy if one exists and users have never modified the most recent " +
		"catalog. 'backup' is the request body, which can be up to 1 GiB. 'empty' starts again with an empty catalog.",

	"POST /v1/images/export": "Select the content with the images and platforms fields, or set hosted or imported " +
		"to export all images of that kind. The node reports each omission in a Pullonce-Warning response header. " +
		"The Pullonce-Omitted trailer counts the images that were removed or blocked during the export. " +
		"To detect a truncated archive, check that the Pullonce-Result trailer is 'complete'.",

	"POST /v1/images/import": "The response lists the imported images, and its replaced field lists the tags that " +
		"previously pointed to another digest. If the import would overwrite a pinned or hosted tag, it fails with " +
		"status 409 unless you set replace=true. With repair=true, it only restores lost content.",

	"POST /v1/images/warm": "The node responds without waiting for the layers to download.",

	"POST /v1/images/progress": "If a host's error_permanent field is true, retrying will not help. During a " +
		"deployment, temporary pins keep tags pointing to their old digests. These pins expire within a minute " +
		"unless you list them in the if_pinned field of each progress request.",

	"POST /v1/images/previous": "To roll back, copy the rolled_back field of the response to the pin request. A warm " +
		"request with hold then fails with status 409 if its tag resolves to that version.",

	"POST /v1/images/remove": "A removal always applies to the whole farm.",

	"POST /v1/nodes/drain": "The node responds without waiting for the drain. If you omit id, it drains itself. " +
		"Set cancel=true to return a node to service.",

	"GET /v1/nodes/drain": "You can shut down the host once the drained field is true. Until then, the waiting field " +
		"explains why the drain has not finished. If the drain fails, the failed field contains the reason.",

	"POST /v1/users": "The body contains one line for each user, in the format of htpasswd -B. A line for an " +
		"existing user changes the password.",

	"POST /v1/users/permissions": "The body contains all rules, in the format that docs/hosted.md describes. " +
		"An empty body disables access control.",
}
