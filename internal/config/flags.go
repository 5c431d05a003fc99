package config

import (
	"strings"

	"github.com/spf13/pflag"
)

// AddFlags registers --config and the flags for configuration keys.
func AddFlags(flags *pflag.FlagSet) {
	flags.String("config", "", "configuration `file` (default "+defaultFile+" if it exists)")

	for _, k := range Keys() {
		if k.Flag == "" {
			continue
		}

		help := flagHelp(k)
		if k.field.isList {
			flags.StringSlice(k.Flag, nil, help)
		} else {
			flags.String(k.Flag, "", help)
		}
	}
}

// flagHelp returns the usage text for k's flag: the first sentence of k.Help, followed by the default value.
func flagHelp(k Key) string {
	const oneLine = 70 // above this length, the default goes on its own line
	help, _, _ := strings.Cut(k.Help, ". ")
	help = strings.ToLower(help[:1]) + strings.TrimSuffix(help[1:], ".")
	help = strings.ReplaceAll(help, "`", "'") // pflag treats backquoted text as the value's name
	separator := " "
	if len(help)+len(k.Default) > oneLine {
		separator = "\n"
	}
	return help + separator + "(default " + strings.ReplaceAll(k.Default, "; ", ";\n") + ")"
}

// FromFlags returns a copy of s whose Flags field holds the flags that the user set. List values are joined with
// commas. The --config flag is stored in File instead.
func (s Sources) FromFlags(flags *pflag.FlagSet) Sources {
	s.Flags = make(map[string]string)
	flags.Visit(func(f *pflag.Flag) {
		text := f.Value.String()
		if values, ok := f.Value.(pflag.SliceValue); ok {
			text = strings.Join(values.GetSlice(), ",")
		}

		if f.Name == "config" {
			s.File = text
		} else {
			s.Flags[f.Name] = text
		}
	})

	return s
}
