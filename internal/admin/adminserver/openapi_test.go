package adminserver

import (
	"bytes"
	"encoding/json"
	"maps"
	"net/http"
	"net/http/httptest"
	"path"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/invopop/jsonschema"
	"go.yaml.in/yaml/v4"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/golden"
)

// operations describes all endpoints. Each route's query string gives an example of every parameter, and "!" marks
// required parameters. The body and response fields hold either a value of the JSON-encoded Go type or a media type.
var operations = []struct {
	route, summary string
	body, response any
}{
	{"GET /livez", "Check whether the process is running", nil, adminapi.Health{}},
	{"GET /readyz", "Check whether the node has joined its farm and is ready", nil, adminapi.Health{}},
	{"GET /metrics", "Get this node's Prometheus metrics", nil, "text/plain"},
	{
		"GET /v1/events?images=true&image=NAME&deployment=latest&audit=true",
		"Stream the dashboard's data over a WebSocket", nil, "application/json",
	},
	{"GET /v1/status?timeout=2s&brief=false", "Get the status of all members", nil, adminapi.FarmStatus{}},
	{"GET /v1/pulls?id=ID&image=NAME&node=ID", "List a host's recent pulls", nil, adminapi.PullList{}},
	{"GET /v1/audit?image=NAME&user=NAME&since=TIME&limit=100", "List the farm's changes", nil, adminapi.EventList{}},
	{"GET /v1/doctor", "Test the connections to all members and upstreams", nil, adminapi.Probes{}},
	{"GET /v1/node", "Get the status of this node", nil, adminapi.NodeResponse{}},
	{"GET /v1/members", "List the members known to this node", nil, adminapi.MemberList{}},
	{"GET /v1/version", "Get this node's version", nil, adminapi.Version{}},
	{"GET /v1/catalog", "Get the catalog status", nil, adminapi.CatalogStatus{}},
	{"GET /v1/catalog/backup", "Download a catalog backup", nil, "application/octet-stream"},
	{
		"POST /v1/catalog/restore?source=newest&force=false", "Replace the catalog", "application/octet-stream",
		adminapi.RestoreReport{},
	},
	{"POST /v1/gc?dry_run=false", "Remove unreferenced hosted blobs", nil, adminapi.GarbageReport{}},
	{"GET /v1/trust/ca", "Get the farm's CA certificates", nil, adminapi.FarmCA{}},
	{
		"POST /v1/trust/tokens?expires=8h&server=false", "Create an agent token, or get the server token", nil,
		adminapi.NewToken{},
	},
	{"POST /v1/trust/tokens/revoke?id!=ID", "Revoke an agent token and its agents", nil, adminapi.Revocation{}},
	{"POST /v1/trust/nodes/revoke?id!=ID&force=false", "Revoke an agent", nil, adminapi.Revocation{}},
	{"POST /v1/trust/rotation", "Create successor tokens", nil, adminapi.SuccessorTokens{}},
	{"POST /v1/trust/rotation/finish?force=false", "Finish a token rotation", nil, adminapi.FinishedRotation{}},
	{"GET /v1/hosts", "List the farm's hosts, including missing hosts", nil, adminapi.HostList{}},
	{"GET /v1/nodes/drain?id=ID", "Get the progress of a drain", nil, adminapi.NodeDrain{}},
	{
		"POST /v1/nodes/drain?id=ID&cancel=false", "Drain a node, or return it to service", nil,
		adminapi.NodeDrain{},
	},
	{"POST /v1/nodes/remove?id!=ID", "Remove a node whose host is gone", nil, adminapi.HostList{}},
	{"GET /v1/users?node=ID", "List the hosted registry's users", nil, adminapi.UserList{}},
	{
		"POST /v1/users?expires=DURATION&keep_old=DURATION", "Add users from user:hash lines", "text/plain",
		adminapi.UserList{},
	},
	{"POST /v1/users/expiry?id!=NAME&expires=DURATION", "Set or remove an account's expiry", nil, adminapi.UserList{}},
	{"POST /v1/users/remove?id!=NAME", "Remove a user", nil, adminapi.UserList{}},
	{"GET /v1/users/permissions", "Get user permissions", nil, adminapi.Permissions{}},
	{"POST /v1/users/permissions", "Replace user permissions", "text/plain", adminapi.Permissions{}},
	{"POST /v1/images/warm", "Preload images on hosts", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/progress", "Get the progress of a warm-up job", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/report", "Report the result of a deployment", imageapi.Request{}, adminapi.ImageResult{}},
	{
		"POST /v1/images/release-holds", "Release the holds placed by a failed deployment",
		imageapi.Request{},
		adminapi.ImageResult{},
	},
	{"POST /v1/images/keep", "Keep images warm indefinitely", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/unkeep", "Stop keeping images warm", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/pin", "Pin tags to digests", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/unpin", "Unpin tags", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/list", "List the farm's images", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/inspect", "Inspect an image", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/history", "Get a tag's digest history", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/previous", "Get the target digest for a rollback", imageapi.Request{}, adminapi.ImageResult{}},
	{
		"POST /v1/engine", "Submit a p2pengine status report and receive instructions",
		p2pengineapi.Report{},
		adminapi.OrdersResponse{},
	},
	{
		"GET /v1/engine/layer?image!=NAME&digest!=DIGEST&original=false&hard_link=false",
		"Download a layer for the p2pengine snapshotter (unix socket only)", nil, "application/octet-stream",
	},
	{
		"GET /v1/engine/farm", "Get the farm whose unpacked layers the snapshotter may use (unix socket only)", nil,
		adminapi.FarmResponse{},
	},
	{
		"POST /v1/engine/mounted?image!=NAME&digest!=DIGEST",
		"Record that the snapshotter has mounted a layer (unix socket only)", nil,
		adminapi.Document{},
	},
	{"POST /v1/images/export", "Export an image archive (unix socket only)", imageapi.Export{}, "application/x-tar"},
	{
		"POST /v1/images/import?name=NAME&partial=false&replace=false&repair=false",
		"Import an image archive (unix socket only)", "application/x-tar",
		adminapi.ImageResult{},
	},
	{"POST /v1/backup", "Download a backup (unix socket only)", imageapi.BackupRequest{}, "application/x-tar"},
	{"POST /v1/backup/record", "Record a successful backup (unix socket only)", nil, adminapi.Document{}},
	{"POST /v1/restore", "Restore a backup (unix socket only)", "application/x-tar", adminapi.Recovery{}},
	{"POST /v1/images/retag", "Move a hosted tag", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/block", "Block an image on all nodes", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/unblock", "Unblock an image", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/remove", "Remove an image", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/list-deleted", "List the deleted images", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/restore", "Restore deleted images", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/erase", "Permanently delete an image", imageapi.Request{}, adminapi.ImageResult{}},
	{"POST /v1/images/erase-deleted", "Make all deletions permanent", imageapi.Request{}, adminapi.ImageResult{}},
}

type object = map[string]any

// schemas collects the schemas of Go types, by name.
type schemas jsonschema.Definitions

// content returns the OpenAPI content map for a request or response body, and adds the body's types to s.
func (s schemas) content(v any) object {
	if mediaType, ok := v.(string); ok {
		return object{mediaType: object{}}
	}

	r := jsonschema.Reflector{Anonymous: true, AllowAdditionalProperties: true}
	r.Namer = func(t reflect.Type) string {
		if t.Name() == "" {
			return ""
		}
		return strings.TrimPrefix(path.Base(t.PkgPath())+"."+t.Name(), "adminapi.")
	}

	add := func(t reflect.Type) *jsonschema.Schema {
		schema := r.ReflectFromType(t)
		maps.Copy(s, schema.Definitions)
		schema.Version = ""
		schema.Definitions = nil
		return schema
	}
	r.Mapper = func(t reflect.Type) *jsonschema.Schema {
		if _, isText := t.MethodByName("MarshalText"); isText && t.PkgPath() != "time" {
			return &jsonschema.Schema{Type: "string"}
		}
		if strings.HasPrefix(t.Name(), "List[") {
			return &jsonschema.Schema{Type: "array", Items: add(t.Elem())}
		}
		return nil
	}

	return object{"application/json": object{"schema": add(reflect.TypeOf(v))}}
}

// imageRequestContent returns the OpenAPI content map for the fields of imageapi.Request that c accepts.
func imageRequestContent(c imageapi.Command) object {
	types := schemas{}
	types.content(imageapi.Request{})

	properties := object{}
	for _, name := range c.Fields() {
		properties[name] = types["imageapi.Request"].Properties.Value(name)
	}
	schema := object{"type": "object", "properties": properties, "additionalProperties": false}
	return object{"application/json": object{"schema": schema}}
}

// parameters converts a route's example query string to OpenAPI Parameter objects.
func parameters(query string) (all []object) {
	for pair := range strings.SplitSeq(query, "&") {
		name, example, _ := strings.Cut(pair, "=")
		name, required := strings.CutSuffix(name, "!")
		kind := "string"
		if _, err := strconv.Atoi(example); err == nil {
			kind = "integer"
		} else if _, err := strconv.ParseBool(example); err == nil {
			kind = "boolean"
		}
		all = append(all, object{"name": name, "in": "query", "required": required, "schema": object{"type": kind}})
	}
	return all
}

// describePaths returns the OpenAPI Paths object. It fails the test if the operations table does not match the
// Handler's endpoints.
func describePaths(t *testing.T, types schemas) map[string]object {
	t.Helper()
	h := New(Default(), nil, http.NotFoundHandler(), nil)
	paths := map[string]object{}
	h.Mount("/v1/events", nil) // in production, the dashboard package mounts this endpoint

	for _, o := range operations {
		route, query, _ := strings.Cut(o.route, "?")
		e, ok := h.endpoints[route]
		if delete(h.endpoints, route); !ok || e.hasBody != (o.body != nil) {
			t.Errorf("operations table lists %s, but the handler has no matching endpoint", route)
		}

		operation := object{"summary": o.summary, "responses": object{
			"200":     object{"description": "Success", "content": types.content(o.response)},
			"default": object{"$ref": "#/components/responses/Error"},
		}}
		if text, ok := descriptions[route]; ok {
			operation["description"] = text
		}
		var params []object
		if query != "" {
			params = parameters(query)
		}
		if strings.HasPrefix(route, "POST ") {
			params = append(params, object{"name": deadlineHeader, "in": "header", "schema": object{"type": "string"}})
		}
		if slices.Contains([]string{"/v1/images/warm", "/v1/images/pin", "/v1/images/report"}, route[len("POST "):]) {
			params = append(params,
				object{"name": imageapi.DeploymentHeader, "in": "header", "schema": object{"type": "string"}})
		}
		if params != nil {
			operation["parameters"] = params
		}
		if _, isCommand := o.body.(imageapi.Request); isCommand {
			operation["requestBody"] = object{"content": imageRequestContent(imageapi.Command(path.Base(route)))}
		} else if o.body != nil {
			operation["requestBody"] = object{"content": types.content(o.body)}
		}
		if route == "GET /v1/events" || route == "GET /v1/members" { // as in scripts/check-compatibility.sh
			operation["x-internal"] = true
			operation["description"] = "This endpoint is internal, and any release may change or remove it."
		}
		if e.operatorOnly {
			operation["security"] = []object{{"adminToken": []string{}}}
		}

		method, name, _ := strings.Cut(route, " ")
		if paths[name] == nil {
			paths[name] = object{}
		}
		paths[name][strings.ToLower(method)] = operation
	}

	for route := range h.endpoints {
		t.Errorf("endpoint %s is missing from the operations table", route)
	}
	return paths
}

func TestOpenAPIListsAcceptedParameters(t *testing.T) {
	h := New(Default(), nil, nil, nil)

	checked := 0
	for _, o := range operations {
		method, target, _ := strings.Cut(strings.ReplaceAll(o.route, "!", ""), " ")
		r := httptest.NewRequest(method, target, nil)
		if !isStrict(r) {
			continue
		}

		checked++
		accepted := h.endpoints[method+" "+r.URL.Path].params
		if checkQuery(r, accepted) != nil || len(accepted) != len(r.URL.Query()) {
			t.Errorf("endpoint %s accepts parameters %q; want exactly the documented parameters", o.route, accepted)
		}
	}

	if checked == 0 {
		t.Error("no endpoint rejects unknown parameters, so nothing was checked; want at least one such endpoint")
	}
}

func TestOpenAPIDescribesEveryEndpoint(t *testing.T) {
	const file = "../../../docs/openapi.yaml"
	const header = `# Generated by: make generate
openapi: 3.1.0
info: {title: Pullonce admin API, version: "1", description: docs/admin-api.md explains the API. The unix socket needs no token.}
servers: [{url: "http://127.0.0.1:5080"}]
security: [{}, {adminToken: []}]
`

	types := schemas{}
	api := object{"paths": describePaths(t, types), "components": object{
		"schemas":         types,
		"securitySchemes": object{"adminToken": object{"type": "http", "scheme": "bearer"}},
		"responses": object{
			"Error": object{"description": "Failure", "content": types.content(adminapi.ErrorResponse{})},
		},
	}}

	for _, field := range [][2]string{{"MemberStatus", "node"}, {"Upstream", "upstreams"}} { // nullable fields
		schema := types[field[0]].Properties.Value(field[1])
		*schema = jsonschema.Schema{OneOf: []*jsonschema.Schema{new(*schema), {Type: "null"}}}
	}

	raw, err := json.Marshal(api)
	if err != nil {
		t.Fatal(err)
	}
	var plain any
	err = json.Unmarshal(bytes.ReplaceAll(raw, []byte("#/$defs/"), []byte("#/components/schemas/")), &plain)
	if err != nil {
		t.Fatal(err)
	}

	text, err := yaml.Dump(plain)
	if err != nil {
		t.Fatal(err)
	}
	golden.CheckGenerated(t, file, header+string(text))
}
