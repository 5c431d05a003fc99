package config_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/test/messages"
)

// Every configuration key and variable in a message must exist, and the parser must accept any suggested value.
// TestSystemSetupPrintsValidConfigSnippets checks the settings that setup assembles at run time.
func TestMessagesSuggestValidSettings(t *testing.T) {
	t.Parallel()
	check := newSettingsCheck(t)
	for _, wrong := range []string{
		"lower cache.min_space", "set P2PD_CATALOG_SIZE first", "set 'egress: never'", "set `hosted.min_free: much`",
		"add it to upstreams.NAME.public",
	} {
		if _, err := check(wrong); err == nil {
			t.Errorf("checking %q succeeded; want an error", wrong)
		}
	}
	messages.Check(t, 100, check)
}

// newSettingsCheck returns a function that counts and checks the settings in a message.
func newSettingsCheck(t *testing.T) func(text string) (int, error) {
	known := map[string]bool{}
	var sections []string
	for _, key := range config.Keys() {
		path := strings.Replace(key.Path, "<name>", "NAME", 1)
		known[strings.Replace(key.Env, "<NAME>", "OWN_EXAMPLE", 1)] = true
		for ; strings.Contains(path, "."); path = path[:strings.LastIndex(path, ".")] {
			known[path] = true
		}
		known[path] = true
		sections = append(sections, path)
	}
	slices.Sort(sections)
	section := "(?:" + strings.Join(slices.Compact(sections), "|") + ")"

	// These names are not keys of p2pd.yaml. They are special variables, example names, or other programs' fields.
	for name := range strings.FieldsSeq(`P2PD_CONFIG P2PD_UPSTREAMS catalog.backup registry.example.com catalog.voters
		catalog.failure_tolerance registry.configs registry.mirrors limits.memory name.length`) {
		known[name] = true
	}

	mention := regexp.MustCompile(
		"(?:^|[ `'(])(" + section + `(?:\.(?:[a-z_]+|NAME))+|P2PD_[A-Z_]*[A-Z])(?:$|[^\w(/-])`)
	snippet := regexp.MustCompile("[`'](" + section + "[a-z_.]*: [^`']+)[`']")
	file := filepath.Join(t.TempDir(), "p2pd.yaml")

	return func(text string) (count int, err error) {
		if !strings.Contains(strings.TrimSpace(text), " ") || !strings.ContainsAny(text, "._:") {
			return 0, nil // an identifier or a path
		}

		for _, match := range mention.FindAllStringSubmatch(text, -1) {
			count++
			isFile := slices.Contains([]string{".md", ".yml"}, filepath.Ext(match[1]))
			if !known[match[1]] && !isFile {
				err = errors.Join(err, fmt.Errorf("%s is not a setting", match[1]))
			}
		}
		for _, match := range snippet.FindAllStringSubmatch(text, -1) {
			count++
			writeErr := os.WriteFile(file, []byte(match[1]), 0o600)
			_, parseErr := config.RegistryAddresses(config.Sources{File: file}) // parses without checking other keys
			err = errors.Join(err, writeErr, parseErr)
		}
		return count, err
	}
}
