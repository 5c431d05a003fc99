package config

// IsList reports whether the key takes a list of values.
func (k Key) IsList() bool { return k.field.isList }

// RuleKeys returns the keys allowed in each rule, or nil if k does not take a list of rules.
func (k Key) RuleKeys() []string { return k.field.ruleKeys }
