package engine

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
)

// planDocker returns the change that makes m the first of registry-mirrors in daemon.json.
func planDocker(e Engine, m Mirror) ([]Change, error) {
	c, err := edit(filepath.Join(e.Dir, "daemon.json"), func(text string) (string, error) {
		mirrors, err := dockerMirrors(text)
		if err != nil || startsWith(mirrors, m) {
			return text, err
		}
		others := slices.DeleteFunc(mirrors, func(url string) bool { return sameURL(url, m.url()) })
		return withDockerMirrors(text, append([]string{m.url()}, others...))
	})
	return []Change{c}, err
}

func sameURL(a, b string) bool { return strings.TrimSuffix(a, "/") == strings.TrimSuffix(b, "/") }

// startsWith reports whether m is the first of urls. Engines ask later mirrors only when the first one fails.
func startsWith(urls []string, m Mirror) bool { return len(urls) > 0 && sameURL(urls[0], m.url()) }

// dockerMirrors returns the registry-mirrors in the text of a daemon.json. The text may be empty.
func dockerMirrors(text string) ([]string, error) {
	var config struct {
		Mirrors []string `json:"registry-mirrors"`
	}
	err := json.Unmarshal([]byte(cmp.Or(strings.TrimSpace(text), "{}")), &config)
	return config.Mirrors, err
}

// withDockerMirrors returns the text of a daemon.json with registry-mirrors set to mirrors. The
// text of all other keys stays as it is.
func withDockerMirrors(text string, mirrors []string) (string, error) {
	list, err := json.Marshal(append([]string{}, mirrors...))
	if err != nil {
		return "", err
	}
	if strings.TrimSpace(text) == "" {
		text = "{}\n"
	}
	d := json.NewDecoder(strings.NewReader(text))
	if first, _ := d.Token(); first != json.Delim('{') {
		return "", errors.New("not a JSON object")
	}
	start, separator := d.InputOffset(), "\n"
	for ; d.More(); separator = "," {
		var value json.RawMessage
		key, err := d.Token()
		if err := cmp.Or(err, d.Decode(&value)); err != nil {
			return "", err
		}
		if end := int(d.InputOffset()); key == "registry-mirrors" {
			return text[:end-len(value)] + string(list) + text[end:], nil
		}
	}
	return text[:start] + "\n  \"registry-mirrors\": " + string(list) + separator + text[start:], nil
}

// activeDockerMirrors returns the mirrors that the running dockerd reports.
func activeDockerMirrors(ctx context.Context) ([]string, error) {
	out, err := output(ctx, "docker", "info", "--format", "{{json .}}")
	if err != nil {
		return nil, err
	}
	var info struct {
		ServerErrors   []string // old clients exit with 0 in spite of them
		RegistryConfig struct{ Mirrors []string }
	}
	err = json.Unmarshal(out, &info)
	if len(info.ServerErrors) > 0 {
		err = errors.New(info.ServerErrors[0])
	}
	return info.RegistryConfig.Mirrors, err
}

// checkDocker returns nil if dockerd reports m as its first mirror.
func checkDocker(ctx context.Context, _ Engine, m Mirror) error {
	mirrors, err := activeDockerMirrors(ctx)
	if err == nil && !startsWith(mirrors, m) {
		return fmt.Errorf("%w: docker info lists the mirrors %q", ErrInactive, mirrors)
	}
	return err
}

// resetDocker reloads dockerd with the mirrors of c.After, and waits until dockerd reports them.
func resetDocker(ctx context.Context, e Engine, c Change) error {
	want, err := dockerMirrors(c.After.Text)
	if err != nil {
		return err
	}
	text, err := withDockerMirrors(c.After.Text, want)
	if err != nil {
		return err
	}
	if err := (Change{Path: c.Path, After: Content{text, true}}).write(); err != nil {
		return err
	}
	return e.reloadUntil(ctx, func(ctx context.Context) error {
		got, err := activeDockerMirrors(ctx)
		if err == nil && !slices.EqualFunc(got, want, sameURL) {
			return fmt.Errorf("docker info still lists the mirrors %q", got)
		}
		return err
	})
}
