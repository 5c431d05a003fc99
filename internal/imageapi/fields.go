package imageapi

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// Fields returns the JSON names of the [Request] fields that c uses.
func (c Command) Fields() []string {
	switch c {
	case Warm:
		return []string{
			"images", "hosts", "platforms", "min_hosts_percent", "ttl_seconds", "extend", "hold", "follow_pins",
			"engine", "parallel",
		}
	case Progress:
		return append(Warm.Fields(), "if_pinned")
	case Report:
		return []string{"images", "outcome"}
	case SetKeep:
		return []string{"images", "hosts", "platforms", "engine", "parallel"}
	case SetPin:
		return []string{"images", "ttl_seconds", "if_pinned", "rolled_back"}
	case SetBlock:
		return []string{"images", "reason", "keep_pins"}
	case List:
		return []string{"kind"}
	case ListDeleted, EraseDeleted:
		return nil
	default:
		return []string{"images"}
	}
}

// CheckFields returns ErrInvalid if q has a non-empty field that c does not use. If a command ignored a field such as
// Hosts, it would affect more than the client intended.
func (c Command) CheckFields(q Request) error {
	encoded, err := json.Marshal(q) // omits the empty fields
	if err != nil {
		return err
	}
	var given map[string]json.RawMessage
	if err := json.Unmarshal(encoded, &given); err != nil {
		return err
	}

	accepted := c.Fields()
	for _, name := range slices.Sorted(maps.Keys(given)) {
		if !slices.Contains(accepted, name) {
			return fmt.Errorf("%w field %q: %s accepts only %s", ErrInvalid, name, c,
				cmp.Or(strings.Join(accepted, ", "), "an empty request"))
		}
	}
	return nil
}
