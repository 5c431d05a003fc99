package access

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/pullonce/pullonce/internal/auth"
)

// permissions holds the farm's parsed access rules.
type permissions struct {
	raw    []byte
	rules  Rules   // matched against hosted repository paths
	deploy Rules   // matched against fully qualified names
	tokens *tokens // nil if the farm has no token service
}

// DefaultPermissions is the access rules document for a farm that has users but no rules yet.
const DefaultPermissions = defaultComment + "\nrules: []\n"

const defaultComment = `# Without rules, every user can pull, push and delete images.
# Anonymous clients then have no access.
# With rules, only the rules grant access. Rules that grant only deploy do not count.`

// DisplayPermissions returns a stored document as operators should see it. Some stored documents contain a generated
// comment that describes a different default, which it replaces.
func DisplayPermissions(document []byte) []byte {
	const outdated = "# Anyone can pull images. Logged-in users can also push and delete them."
	return bytes.Replace(document, []byte(outdated), []byte(defaultComment), 1)
}

// A permissionsDocument is the YAML form of the access rules.
type permissionsDocument struct {
	Rules []ruleDocument `yaml:"rules"`
	Token *TokenService  `yaml:"token"`
}

// A ruleDocument is the YAML form of a Rule. All keys are required, so that an omitted key is reported as an error
// instead of being treated as empty.
type ruleDocument struct {
	Match *string     `yaml:"match"`
	Who   *stringList `yaml:"who"`
	Allow *stringList `yaml:"allow"`
}

// stringList is a list of strings that may be written in YAML as either a sequence or a single string.
type stringList []string

// UnmarshalYAML decodes a string or a list of strings.
func (w *stringList) UnmarshalYAML(n *yaml.Node) error {
	if n.Kind == yaml.ScalarNode {
		*w = stringList{n.Value}
		return nil
	}
	list := []string{}
	err := n.Decode(&list)
	*w = list
	return err
}

// CheckPermissions validates an access rules document. The error lists all problems found, with line numbers where
// possible. An empty document is valid and disables access control. prefix is the registry name of hosted repositories.
func CheckPermissions(prefix string, document []byte) error {
	if len(document) == 0 {
		return nil
	}
	_, err := parsePermissions(prefix, document)
	return err
}

// CheckNewPermissions validates a document that is about to be stored. In addition to the problems that
// CheckPermissions reports, it rejects those that must not invalidate a document that is already stored.
func CheckNewPermissions(prefix string, document []byte) error {
	if len(document) == 0 {
		return nil
	}

	// The YAML library limits the expansion of aliases only if it decodes the whole document itself, which stringList
	// prevents.
	var plain struct {
		Rules []map[string]any `yaml:"rules"`
	}
	if err := yaml.Load(document, &plain); err != nil {
		return err
	}

	for i, rule := range plain.Rules {
		switch who, _ := rule["who"].(string); { // a name in brackets is always a user's name
		case strings.Contains(who, ","):
			return fmt.Errorf("rule %d: put a list of users in brackets, as in who: [%s]", i+1, who)
		case who != WhoAnonymous && strings.EqualFold(who, WhoAnonymous):
			return fmt.Errorf("rule %d: write who: anonymous for any client, or who: [%s] for a user", i+1, who)
		}
	}
	return CheckPermissions(prefix, document)
}

func parsePermissions(prefix string, document []byte) (*permissions, error) {
	var d permissionsDocument
	if err := yaml.Load(document, &d, yaml.WithKnownFields()); err != nil {
		return nil, err
	}

	r := &permissions{raw: bytes.Clone(document)}
	var problems []error
	for i, text := range d.Rules {
		rule, err := text.parse()
		if err == nil {
			err = r.add(prefix, rule)
		}
		if err != nil {
			problems = append(problems, fmt.Errorf("rule %d: %w", i+1, err))
		}
	}

	if d.Token != nil {
		var err error
		if r.tokens, err = newTokens(*d.Token); err != nil {
			problems = append(problems, fmt.Errorf("token: %w", err))
		}
	}

	return r, errors.Join(problems...)
}

// add adds rule to r. It rejects a pattern other than "*" that lacks a registry name. Such a pattern would match
// nothing, so the rule would not grant what its author intended.
func (r *permissions) add(prefix string, rule Rule) error {
	registry, path, hasPath := strings.Cut(rule.Match.String(), "/")
	isHosted := hasPath && registry == prefix
	isUpstream := hasPath && !isHosted && strings.Contains(registry, ".")
	if !isHosted && !isUpstream && !rule.Match.All {
		return fmt.Errorf("the `match` pattern must begin with the registry name, as in %s/%v", prefix, rule.Match)
	}

	if rule.Allow&auth.Deploy != 0 {
		r.deploy = append(r.deploy, rule)
	}
	if rule.Allow == auth.Deploy {
		return nil // deploy-only rules do not restrict repository access
	}

	if strings.HasPrefix(registry, prefix+":") {
		return fmt.Errorf("omit the port from the `match` pattern, as in %s/%s", prefix, path)
	}
	if isUpstream {
		return fmt.Errorf("only the deploy permission can be granted outside %s/: "+
			"upstream registries control access to their own images", prefix)
	}

	var err error
	if isHosted {
		rule.Match, err = auth.ParsePattern(path)
	}

	rule.Allow &^= auth.Deploy
	r.rules = append(r.rules, rule)
	return err
}

func (d ruleDocument) parse() (Rule, error) {
	if d.Match == nil || d.Who == nil || d.Allow == nil {
		return Rule{}, errors.New(
			"a rule requires the keys `match`, `who` and `allow`, " +
				"for example {match: farm.internal/team/*, who: alice, allow: read}")
	}

	var r Rule
	var err error
	if r.Match, err = auth.ParsePattern(*d.Match); err != nil {
		return r, err
	}

	for _, name := range *d.Who {
		if name == "" {
			return r, errors.New("the `who` list contains an empty user name")
		}
		r.Who = append(r.Who, name)
	}

	for _, text := range *d.Allow {
		action, err := auth.ParseAction(text)
		if err != nil {
			return r, err
		}
		r.Allow |= action
	}

	if r.Allow&auth.Deploy != 0 && slices.Contains(r.Who, WhoAnonymous) {
		return r, errors.New("the deploy permission cannot be granted to anonymous clients")
	}
	return r, nil
}
