package engineconfig

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"strings"
)

// This file keeps the node's IP addresses usable in Docker 29.10 and later, which allow plain HTTP for loopback
// addresses only while insecure-registries is absent (ADR 54). Setup never creates that setting, because doing so would
// remove Docker's default. It never lists a host name or a network there, because DNS could then choose the address.

const insecureKey = "insecure-registries"

// grantAddress returns the address from which p2pengine pulls with a grant, such as 127.0.0.1:05000 (ADR 34).
func (m Mirror) grantAddress() string {
	host, port, _ := net.SplitHostPort(m.Address)
	return net.JoinHostPort(host, "0"+port)
}

// plainAddresses returns the addresses for which p2pengine needs Docker to allow plain HTTP.
func (m Mirror) plainAddresses() []string {
	if m.LocalAddress() == m.Address {
		return []string{m.grantAddress(), m.Address}
	}
	return []string{m.grantAddress()}
}

// daemonInsecure parses insecure-registries from daemon.json text. The result is nil only if the setting is absent.
func daemonInsecure(text string) ([]string, error) {
	var config struct {
		Insecure []string `json:"insecure-registries"`
	}
	err := decodeDaemonJSON(text, &config)
	return config.Insecure, err
}

// withPlainAddresses appends m.plainAddresses to insecure-registries in daemon.json text, if that setting exists.
func withPlainAddresses(text string, m Mirror) (string, error) {
	for _, address := range m.plainAddresses() {
		listed, err := daemonInsecure(text)
		if err != nil || listed == nil {
			return text, err
		}
		if slices.Contains(listed, address) {
			continue
		}

		text, err = editJSONValue(text, insecureKey, func(list string) string {
			elements := strings.TrimRight(strings.TrimSuffix(list, "]"), " \t\r\n")
			if len(listed) == 0 {
				return fmt.Sprintf("%s%q%s", elements, address, list[len(elements):])
			}
			return fmt.Sprintf("%s, %q%s", elements, address, list[len(elements):])
		})
		if err != nil {
			return "", err
		}
	}
	return text, nil
}

// withoutPlainAddresses reverts withPlainAddresses for each of the node's addresses in r. original is the file's text
// before setup, whose entries are kept.
func (r record) withoutPlainAddresses(text, original string) (string, error) {
	before, _ := daemonInsecure(original) // setup does not change an invalid file
	for _, mirror := range r.Mirrors {
		for _, address := range (Mirror{Address: mirror}).plainAddresses() {
			listed, err := daemonInsecure(text)
			if err != nil {
				return "", err
			}
			if !slices.Contains(listed, address) || slices.Contains(before, address) {
				continue
			}

			rest := slices.DeleteFunc(listed, func(entry string) bool { return entry == address })
			text, err = editJSONValue(text, insecureKey, func(list string) string {
				return withoutElement(list, address, rest)
			})
			if err != nil {
				return "", err
			}
		}
	}
	return text, nil
}

// withoutElement removes a string from the text of a JSON array. rest holds the other elements. The formatting is
// preserved if the string is still where withPlainAddresses put it.
func withoutElement(list, element string, rest []string) string {
	for _, appended := range []string{fmt.Sprintf(", %q", element), fmt.Sprintf("%q", element)} {
		edited := strings.Replace(list, appended, "", 1)
		var got []string
		if json.Unmarshal([]byte(edited), &got) == nil && slices.Equal(got, rest) {
			return edited
		}
	}

	encoded, _ := json.Marshal(rest) // strings always marshal
	return string(encoded)
}

// checkPlainAddresses returns ErrInactive if the running dockerd has not loaded the entries that withPlainAddresses
// added to daemon.json.
func (e Engine) checkPlainAddresses(ctx context.Context, m Mirror) error {
	file, _ := read(filepath.Join(e.Dir, daemonFile))
	listed, _ := daemonInsecure(file.Text) // planDocker reports unreadable and invalid files
	if !slices.Contains(listed, m.grantAddress()) {
		return nil
	}

	info, err := e.queryDocker(ctx, e)
	if err == nil && !info.isListedInsecure(m.grantAddress()) {
		return fmt.Errorf("%w: Docker has not loaded %s from %s", ErrInactive, insecureKey, daemonFile)
	}
	return err
}
