package auth

import (
	"fmt"
	"strings"
)

// An Action is something that a client can do with a repository.
type Action uint8

// Actions are bit flags and can be combined with |.
const (
	Read   Action = 1 << iota // pull manifests and blobs, list tags and referrers
	Write                     // push and mount
	Delete                    // delete tags, manifests and blobs
	List                      // see the repository's name in the list of all repositories
	Deploy                    // warm and pin hosted or upstream images; see access.Policy.Deployer

	// RegistryActions are the actions of the Registry API.
	RegistryActions = Read | Write | Delete | List
)

// ParseAction converts "read", "write", "delete" or "deploy" into an Action.
func ParseAction(text string) (Action, error) {
	switch text {
	case "read":
		return Read, nil
	case "write":
		return Write, nil
	case "delete":
		return Delete, nil
	case "deploy":
		return Deploy, nil
	}
	return 0, fmt.Errorf("unknown permission %.40q: expected read, write, delete or deploy", text)
}

// String returns the names of all actions in a, separated by commas, such as "read, list". It returns "" for none.
func (a Action) String() string {
	var names []string
	for _, one := range []struct {
		action Action
		name   string
	}{{Read, "read"}, {Write, "write"}, {Delete, "delete"}, {List, "list"}, {Deploy, "deploy"}} {
		if a&one.action != 0 {
			names = append(names, one.name)
		}
	}
	return strings.Join(names, ", ")
}
