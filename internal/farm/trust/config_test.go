package trust

import (
	"strings"
	"testing"
)

func TestValidateRefusesInvalidConfigurations(t *testing.T) {
	good := Config{Dir: "dir", Node: "one", Farm: "farm"}
	if err := good.Validate(); err != nil {
		t.Errorf("Validate() = %v; want nil", err)
	}
	for name, change := range map[string]func(*Config){
		"no directory":             func(c *Config) { c.Dir = "" },
		"no node id":               func(c *Config) { c.Node = "" },
		"no farm name":             func(c *Config) { c.Farm = "" },
		"a long name":              func(c *Config) { c.Farm = strings.Repeat("x", 65) },
		"a line end in a name":     func(c *Config) { c.Node = "a\nb" },
		"a name that is not UTF-8": func(c *Config) { c.Node = "\xff" },
		"mode none":                func(c *Config) { c.Mode = None },
		"an unknown mode":          func(c *Config) { c.Mode = "tls" },
		"mode files without files": func(c *Config) { c.Mode = FromFiles },
		"a negative duration":      func(c *Config) { c.RenewGrace = -1 },
	} {
		c := good
		change(&c)
		if c.Validate() == nil {
			t.Errorf("Validate() with %s = nil; want an error", name)
		}
	}
}
