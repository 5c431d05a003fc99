package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// idSuffix matches the random digits that follow the host name in a node's ID.
var idSuffix = regexp.MustCompile(`(^|-)[0-9a-f]{8}$`)

// resolveNode returns the ID of the only node with that host name or ID. It returns name itself when no node matches. It fails when
// several nodes match, and when the nodes cannot be listed.
func (a *app) resolveNode(ctx context.Context, name string) (string, error) {
	if name == "" || idSuffix.MatchString(name) { // a host may have named itself after the ID of another node
		return name, nil
	}
	all, err := a.client.NodeIDs(ctx, a.timeout)
	if refused, ok := errors.AsType[*adminapi.Error](err); ok && refused.Status == http.StatusNotFound { // an older release
		return name, nil
	}
	if err != nil {
		return "", err
	}
	ids := slices.DeleteFunc(all.IDs, func(id string) bool { return idSuffix.ReplaceAllString(id, "") != name })
	switch len(ids) {
	case 0:
		return name, nil
	case 1:
		return ids[0], nil
	}
	return "", fmt.Errorf("%s is ambiguous: it matches the ids %s", name, strings.Join(ids, ", "))
}
