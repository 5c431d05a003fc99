package access

import (
	"errors"
	"slices"

	"go.yaml.in/yaml/v4"
)

// NamedUsers returns the sorted user names that appear in the rules of a valid access rules document.
func NamedUsers(document []byte) (names []string, _ error) {
	if len(document) == 0 {
		return nil, nil
	}
	var d permissionsDocument
	if err := yaml.Load(document, &d); err != nil {
		return nil, err
	}

	for _, rule := range d.Rules {
		if rule.Who != nil {
			names = append(names, *rule.Who...)
		}
	}
	names = slices.DeleteFunc(names, func(name string) bool { return name == WhoAll || name == WhoAnonymous })
	slices.Sort(names)
	return slices.Compact(names), nil
}

// WithoutUser returns an access rules document in which no rule lists the user. It keeps comments. It also keeps a rule
// that then lists no user, because a document without rules would let every user delete every image.
func WithoutUser(document []byte, user string) ([]byte, error) {
	if names, err := NamedUsers(document); err != nil || !slices.Contains(names, user) {
		return document, err
	}

	var root yaml.Node
	if err := yaml.Load(document, &root); err != nil {
		return nil, err
	}
	removeFromWho(&root, user)
	edited, err := yaml.Dump(&root)
	if err != nil {
		return nil, err
	}

	if names, err := NamedUsers(edited); err != nil || slices.Contains(names, user) {
		return nil, errors.New("the access rules use YAML anchors for this user: remove the user from the rules first")
	}
	return edited, nil
}

// removeFromWho removes user from the value of every "who" key below n.
func removeFromWho(n *yaml.Node, user string) {
	isUser := func(n *yaml.Node) bool {
		if n.Kind == yaml.AliasNode {
			n = n.Alias
		}
		return n.Kind == yaml.ScalarNode && n.Value == user
	}

	for i, child := range n.Content {
		isWho := n.Kind == yaml.MappingNode && i%2 == 1 && n.Content[i-1].Value == "who"
		switch {
		case isWho && isUser(child):
			n.Content[i] = &yaml.Node{Kind: yaml.SequenceNode, Style: yaml.FlowStyle, LineComment: child.LineComment}
		case isWho:
			child.Content = slices.DeleteFunc(child.Content, isUser)
			if key := n.Content[i-1]; len(child.Content) == 0 && key.LineComment != "" {
				// Otherwise, the YAML library writes "[]" on the next line without indenting it.
				child.LineComment, key.LineComment = key.LineComment, ""
			}
		default:
			removeFromWho(child, user)
		}
	}
}
