package engineconfig

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os/user"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/google/renameio/v2"
	"go.yaml.in/yaml/v4"

	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// defaultTokenFile is where the system package expects the token.
const defaultTokenFile = "/etc/p2pd/token"

// A Join describes the file changes that add this host to a farm.
type Join struct {
	Config    Change // change to p2pd.yaml
	TokenFile string
	DataDir   string // "" for the default
}

// PlanJoin returns the configuration changes needed to join a farm. It sets the "join" key to seeds and adds
// trust.token_file if it is missing. If expect is nonzero, it also sets catalog.expect. All other lines are preserved.
func PlanJoin(path string, seeds []string, expect int) (j Join, err error) {
	j.Config, err = edit(path, func(text string) (string, error) {
		var keys struct {
			DataDir   string `yaml:"data_dir"`
			TokenFile string `yaml:"trust.token_file"`
			Trust     struct {
				TokenFile string `yaml:"token_file"`
			}
		}
		if err := yaml.Unmarshal([]byte(text), &keys); err != nil {
			return "", err
		}

		if text != "" && !strings.HasSuffix(text, "\n") {
			text += "\n"
		}

		j.DataDir = keys.DataDir
		j.TokenFile = cmp.Or(keys.TokenFile, keys.Trust.TokenFile)
		if j.TokenFile == "" {
			j.TokenFile = defaultTokenFile
			text += "trust.token_file: " + defaultTokenFile + "\n"
		}
		if !filepath.IsAbs(j.TokenFile) {
			return "", errors.New("trust.token_file is not an absolute path")
		}

		text, err := withSeeds(text, seeds)
		if err != nil || expect == 0 {
			return text, err
		}
		return withExpect(text, strconv.Itoa(expect))
	})
	return j, err
}

// withSeeds sets the join key in text, which must be valid YAML.
func withSeeds(text string, seeds []string) (string, error) {
	var quoted []string
	for _, seed := range seeds {
		quoted = append(quoted, strconv.Quote(seed))
	}
	line := "join: [" + strings.Join(quoted, ", ") + "]"

	var old struct{ Join yaml.Node }
	_ = yaml.Unmarshal([]byte(text), &old)
	var oldSeeds []string
	if old.Join.Decode(&oldSeeds) == nil && slices.Equal(oldSeeds, seeds) {
		return text, nil
	}

	edited := text + line + "\n"
	if at := joinKey.FindStringIndex(text); at != nil {
		comments := yamlComment.FindAllString(text[at[0]:at[1]], -1)
		edited = text[:at[0]] + strings.Join(append([]string{line}, comments...), "\n") + text[at[1]:]
	}

	var result struct{ Join []string }
	if yaml.Unmarshal([]byte(edited), &result) != nil || !slices.Equal(result.Join, seeds) {
		return "", errors.New("cannot edit the \"join\" setting automatically: remove it or set it manually")
	}
	return edited, nil
}

// withExpect sets catalog.expect in text, which must be valid YAML.
func withExpect(text, value string) (string, error) {
	edited := text + "catalog.expect: " + value + "\n"
	if old := findExpect(text); old.Value != "" {
		lines := strings.Split(text, "\n")
		line, at := lines[old.Line-1], old.Column-1
		lines[old.Line-1] = line[:at] + strings.Replace(line[at:], old.Value, value, 1)
		edited = strings.Join(lines, "\n")
	}

	if findExpect(edited).Value != value {
		return "", errors.New("cannot edit the catalog.expect setting automatically: remove it or set it manually")
	}
	return edited, nil
}

// findExpect returns the YAML node for the value of catalog.expect, or the zero Node.
func findExpect(text string) yaml.Node {
	var keys struct {
		Dotted  yaml.Node `yaml:"catalog.expect"`
		Catalog struct{ Expect yaml.Node }
	}
	_ = yaml.Unmarshal([]byte(text), &keys)
	if keys.Dotted.IsZero() {
		return keys.Catalog.Expect
	}
	return keys.Dotted
}

var (
	// joinKey matches the join key and its value, including embedded comments.
	joinKey     = regexp.MustCompile(`(?m)^"?join"?:.*(\n(\s*#.*\n)*([ \t]+[^\s#]|- |\]).*)*`)
	yamlComment = regexp.MustCompile(`#.*`)
)

// Apply writes the token and configuration, then enables and starts p2pd. It restarts a running node only if one of the
// files changed or if isOutdated is true. isOutdated means that the node has not loaded the current files.
func (j Join) Apply(ctx context.Context, token string, isOutdated bool) error {
	action := "start"
	if old, _ := read(j.TokenFile); isOutdated || strings.TrimSpace(old.Text) != token {
		action = "restart"
	}

	if err := writeToken(j.TokenFile, token); err != nil {
		return inFile(j.TokenFile, err)
	}

	if j.Config.Before != j.Config.After {
		if err := j.Config.write(); err != nil {
			return err
		}
		action = "restart"
	}

	if _, err := output(ctx, "systemctl", "enable", "p2pd"); err != nil {
		return err
	}
	_, err := output(ctx, "systemctl", action, "p2pd")
	return err
}

// writeToken atomically writes the token to a file that only root and the p2pd group can read.
func writeToken(path, token string) error {
	service, err := user.LookupGroup("p2pd")
	if err != nil {
		return fmt.Errorf("the Pullonce package is not installed: %w", err)
	}
	group, err := strconv.Atoi(service.Gid)
	if err != nil {
		return err
	}

	f, err := renameio.NewPendingFile(path, renameio.WithTempDir(filepath.Dir(path)),
		renameio.WithStaticPermissions(0o600))
	if err != nil {
		return err
	}
	defer func() { _ = f.Cleanup() }()

	_, err = f.WriteString(token + "\n")
	if err := errors.Join(err, f.Chown(0, group), f.Chmod(0o640)); err != nil {
		return err
	}

	if err := f.CloseAtomicallyReplace(); err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(path))
}

// ServiceState returns the state of p2pd.service, such as "failed (exit-code)", or "" if there is no such service.
func ServiceState(ctx context.Context) string { return unitState(ctx, "p2pd.service") }

// unitState is like ServiceState, but for any systemd unit.
func unitState(ctx context.Context, name string) string {
	out, _ := output(ctx, "systemctl", "show", "--property=LoadState,ActiveState,Result", name)
	unit := environment{}
	unit.addLines(string(out))

	if unit["LoadState"] != "loaded" {
		return ""
	}
	if unit["Result"] == "success" {
		return unit["ActiveState"]
	}
	return unit["ActiveState"] + " (" + unit["Result"] + ")"
}

// IsServiceStopped reports whether p2pd.service is installed, but is neither running nor starting.
func IsServiceStopped(ctx context.Context) bool { return isStopped(ServiceState(ctx)) }

// isStopped reports whether a result of unitState describes an installed unit that is neither running nor starting.
func isStopped(state string) bool {
	state, _, _ = strings.Cut(state, " ")
	return state == "inactive" || state == "failed"
}

// ServiceEnvironment returns the variables that systemd gives p2pd.service, in the same format as os.Environ.
func ServiceEnvironment(ctx context.Context) ([]string, error) {
	env, err := unitEnvironment(ctx, "p2pd.service", "")
	list := []string{}
	for name, value := range env {
		list = append(list, name+"="+value)
	}
	return list, err
}

// EnableP2pengine enables and starts the p2pengine service.
func EnableP2pengine(ctx context.Context) error {
	_, err := output(ctx, "systemctl", "enable", "--now", "p2pengine")
	return err
}
