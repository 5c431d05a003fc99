package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"sync/atomic"
)

// dockerAPI is a client for the Docker API, which Podman also implements.
type dockerAPI struct {
	transport *http.Transport
	prefix    atomic.Pointer[string] // the negotiated version, such as "/v1.41"; nil for Podman
	known     map[string]container   // containers already inspected, by ID; a container's image never changes
}

// connectDockerAPI returns the driver for Docker or Podman, whichever listens on socket.
func connectDockerAPI(ctx context.Context, socket string) (driver, error) {
	api := &dockerAPI{transport: &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}}}

	isPodman, err := api.negotiate(ctx)
	if err != nil {
		api.transport.CloseIdleConnections()
		return nil, err
	}

	if isPodman {
		return podman{api}, nil
	}
	return &docker{dockerAPI: api}, nil
}

// An apiError is an error response from the engine.
type apiError struct {
	Status  int `json:"-"`
	Message string
}

func (e *apiError) Error() string { return cmp.Or(e.Message, http.StatusText(e.Status)) }

func isNotFound(err error) bool { return hasStatus(err, http.StatusNotFound) }

func hasStatus(err error, status int) bool {
	apiErr, ok := errors.AsType[*apiError](err)
	return ok && apiErr.Status == status
}

// send sends a request to the engine. The caller must close the response body. If the engine responds with an error
// status, send returns an *apiError.
func (a *dockerAPI) send(
	ctx context.Context, method, path string, query url.Values, header http.Header,
) (*http.Response, error) {
	prefix := a.prefix.Load()
	if prefix == nil {
		return a.roundTrip(ctx, method, path, query, header)
	}

	r, err := a.roundTrip(ctx, method, *prefix+path, query, header)
	if !hasStatus(err, http.StatusBadRequest) {
		return r, err
	}

	// Docker may have been replaced by a release that does not support the negotiated version.
	if _, pingErr := a.negotiate(ctx); pingErr != nil || *a.prefix.Load() == *prefix {
		return nil, err
	}
	return a.roundTrip(ctx, method, *a.prefix.Load()+path, query, header)
}

// roundTrip is like send, but does not add the API version to path.
func (a *dockerAPI) roundTrip(
	ctx context.Context, method, path string, query url.Values, header http.Header,
) (*http.Response, error) {
	u := url.URL{Scheme: "http", Host: "localhost", Path: path, RawQuery: query.Encode()}
	q, err := http.NewRequestWithContext(ctx, method, u.String(), http.NoBody)
	if err != nil {
		return nil, err
	}
	if header != nil {
		q.Header = header
	}

	r, err := a.transport.RoundTrip(q)
	if err != nil {
		return nil, fmt.Errorf("the engine is not responding: %w", err)
	}

	if r.StatusCode >= http.StatusMultipleChoices {
		apiErr := &apiError{Status: r.StatusCode}
		_ = json.NewDecoder(r.Body).Decode(apiErr) // on failure, Error falls back to the status text
		_ = r.Body.Close()
		return nil, apiErr
	}
	return r, nil
}

func (a *dockerAPI) get(ctx context.Context, path string, result any) error {
	r, err := a.send(ctx, http.MethodGet, path, nil, nil)
	if err != nil {
		return fmt.Errorf("GET %s: %w", path, err)
	}
	defer func() { _ = r.Body.Close() }()
	return json.NewDecoder(r.Body).Decode(result)
}

// post sends a POST request and reads the entire streamed response. It returns any error found in the stream, because
// the engine reports pull failures in the body of a 200 response.
func (a *dockerAPI) post(ctx context.Context, path string, query url.Values, header http.Header) error {
	r, err := a.send(ctx, http.MethodPost, path, query, header)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()

	messages := json.NewDecoder(r.Body)
	for {
		var message struct {
			ErrorDetail struct{ Message string }
			Error       string // deprecated by Docker, but Podman's own API has no other field
		}
		switch err := messages.Decode(&message); {
		case err == io.EOF:
			return nil
		case err != nil:
			return err
		case message.ErrorDetail.Message != "":
			return errors.New(message.ErrorDetail.Message)
		case message.Error != "":
			return errors.New(message.Error)
		}
	}
}

// imageTags returns the tags of the images that the list endpoint at path returns.
func (a *dockerAPI) imageTags(ctx context.Context, path string, query url.Values) ([]string, error) {
	r, err := a.send(ctx, http.MethodGet, path, query, nil)
	if err != nil {
		return nil, fmt.Errorf("GET %s: %w", path, err)
	}
	defer func() { _ = r.Body.Close() }()

	var list []struct{ RepoTags []string }
	if err := json.NewDecoder(r.Body).Decode(&list); err != nil {
		return nil, err
	}

	var tags []string
	for _, entry := range list {
		tags = append(tags, entry.RepoTags...)
	}
	return tags, nil
}

// containers returns the running containers. It inspects each container only once, and caches the result.
func (a *dockerAPI) containers(ctx context.Context) ([]container, error) {
	var list []struct{ ID string }
	if err := a.get(ctx, "/containers/json", &list); err != nil {
		return nil, err
	}

	var running []container
	known := map[string]container{}
	for _, entry := range list {
		c, ok := a.known[entry.ID]
		if !ok {
			// Inspect the container to get its image name. The container list shows only an image ID if the tag has
			// since moved to another image.
			var details struct {
				Image  string
				Config struct{ Image string }
			}
			err := a.get(ctx, "/containers/"+entry.ID+"/json", &details)
			if isNotFound(err) {
				continue
			}
			if err != nil {
				return nil, err
			}
			c = container{imageID: details.Image, imageName: details.Config.Image}
		}

		running = append(running, c)
		known[entry.ID] = c
	}

	a.known = known
	return running, nil
}
