package oci

// ProbePrefix begins the path of a repository that exists nowhere; a random name follows. p2pctl makes an engine pull
// from such a repository, and asks the node whether the request has arrived.
//
// The question is GET /PATH?ns=REGISTRY on the registry's port. The status is 200 if it has arrived, and otherwise 204.
const ProbePrefix = "pullonce-probe/"

// CheckPrefix begins the path of another such repository. The farm passes a request for it on to the upstream, so the
// response shows whether the farm reaches that upstream. It does not count as a pull.
const CheckPrefix = "pullonce-check/"
