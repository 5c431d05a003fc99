package config

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"
)

// A field parses and formats the value of one configuration key.
type field struct {
	unit   string                                // syntax of a value, for the documentation
	isList bool                                  // whether the key takes any number of values
	set    func(texts []string) error            // parses and assigns the values; leaves the field unchanged on error
	text   func() string                         // formats the current value in file syntax; "" if empty
	rules  func(n *yaml.Node) (errs []ruleError) // assigns a YAML rule list; nil unless the field holds rules

	ruleKeys []string // the keys that a rule may have
}

// single returns a field that parses exactly one value into *target.
func single[T any](target *T, unit string, parse parser[T]) field {
	return field{
		unit: unit,
		text: func() string { return format(*target) },
		set: func(texts []string) error {
			if len(texts) != 1 {
				return errors.New("expected a single value, not a list")
			}

			value, err := parse(texts[0])
			if err == nil {
				*target = value
			}
			return err
		},
	}
}

// list returns a field that parses any number of values into *target.
func list[T any](target *[]T, unit string, parse parser[T]) field {
	return field{
		unit:   "list of " + unit,
		isList: true,
		text: func() string {
			var texts []string
			for _, value := range *target {
				texts = append(texts, format(value))
			}
			return strings.Join(texts, ", ")
		},
		set: func(texts []string) error {
			values := make([]T, 0, len(texts))
			var errs []error
			for _, text := range texts {
				value, err := parse(text)
				values = append(values, value)
				errs = append(errs, err)
			}

			err := errors.Join(errs...)
			if err == nil {
				*target = values
			}
			return err
		},
	}
}

func enumField[T ~string](target *T, words ...T) field {
	return single(target, alternatives(words), oneOf(words...))
}

// switchField returns a boolean field whose true and false values are written as the two given words.
func switchField(target *bool, yes, no string) field {
	words := map[bool]string{true: yes, false: no}
	word := words[*target]
	f := enumField(&word, yes, no)

	set := f.set
	f.text = func() string { return words[*target] }
	f.set = func(texts []string) error {
		err := set(texts)
		if err == nil {
			*target = word == yes
		}
		return err
	}

	return f
}

func textField(target *string) field { return single(target, "text", anyText) }

func pathField(target *string) field { return single(target, "path", anyText) }

func rateField(target *int64) field {
	return single(target, "bytes per second, or 0 for no limit", parseRate)
}

func shareField(target *diskShare) field {
	return single(target, "percentage of the disk or "+sizeUnit, parseShare)
}

func intField(target *int, minimum, maximum int) field {
	return single(target, "number", intInRange(minimum, maximum))
}

func durationField(target *time.Duration, minimum time.Duration) field {
	return single(target, "duration", durationAtLeast(minimum))
}

const sizeUnit = "bytes (KiB, MiB, GiB, TiB, kB, MB, GB, TB)"

// format formats value in configuration file syntax. It treats an int64 as a size in bytes.
func format(value any) string {
	switch value := value.(type) {
	case int64:
		return formatBytes(value)
	case time.Duration:
		text := value.String() // such as 1h0m0s
		if strings.HasSuffix(text, "m0s") {
			text = strings.TrimSuffix(text, "0s")
		}
		if strings.HasSuffix(text, "h0m") {
			text = strings.TrimSuffix(text, "0m")
		}
		return text
	case slog.Level:
		return strings.ToLower(value.String())
	}

	return fmt.Sprint(value)
}
