package oci

// ProbePrefix is the path prefix of nonexistent repositories used to test whether an engine pulls through the node.
// p2pctl appends a random name, has the engine pull from that repository, and then checks whether the node received the
// request.
//
// The check is GET /PATH?ns=REGISTRY on the registry port, which returns 200 if the request arrived and 204 otherwise.
const ProbePrefix = "pullonce-probe/"

// CheckPrefix is the path prefix of nonexistent repositories used to test upstream connectivity. The farm forwards
// requests for them to the upstream and does not count them as pulls.
const CheckPrefix = "pullonce-check/"
