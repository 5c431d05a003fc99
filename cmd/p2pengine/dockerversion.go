package main

import (
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"strings"
)

// newestDockerAPI is the newest version of Docker's API with which the driver is tested.
const newestDockerAPI = "1.56"

// negotiate selects the API version for later requests, and reports whether the engine is Podman. It selects the newest
// version that both sides know. If Docker has dropped all of these, it selects the oldest version that Docker supports.
//
// Requests to Podman get no prefix, because the paths of its own API already contain a version.
func (a *dockerAPI) negotiate(ctx context.Context) (isPodman bool, _ error) {
	ping, err := a.roundTrip(ctx, http.MethodGet, "/_ping", nil, nil)
	if err != nil {
		return false, err
	}
	_ = ping.Body.Close()

	version := ping.Header.Get("Api-Version")
	isPodman = ping.Header.Get("Libpod-Api-Version") != ""
	if isPodman || version == "" {
		return isPodman, nil
	}

	if isNewerAPI(version, newestDockerAPI) {
		if version, err = a.oldestVersion(ctx, version); err != nil {
			return false, err
		}
		if !isNewerAPI(version, newestDockerAPI) {
			version = newestDockerAPI
		}
	}

	a.prefix.Store(new("/v" + version))
	return false, nil
}

// oldestVersion returns the oldest API version that Docker supports. newest is the version that its ping reports.
func (a *dockerAPI) oldestVersion(ctx context.Context, newest string) (string, error) {
	r, err := a.roundTrip(ctx, http.MethodGet, "/v"+newest+"/version", nil, nil)
	if err != nil {
		return "", err
	}
	defer func() { _ = r.Body.Close() }()

	var response struct{ MinAPIVersion string }
	err = json.NewDecoder(r.Body).Decode(&response)
	return response.MinAPIVersion, err
}

// isNewerAPI reports whether the version a, such as "1.41", is newer than b.
func isNewerAPI(a, b string) bool {
	majorA, minorA, _ := strings.Cut(a, ".")
	majorB, minorB, _ := strings.Cut(b, ".")
	return cmp.Or(compareNumbers(majorA, majorB), compareNumbers(minorA, minorB)) > 0
}

func compareNumbers(a, b string) int { return cmp.Or(cmp.Compare(len(a), len(b)), cmp.Compare(a, b)) }
