package engineconfig

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// byteOrderMark is written by some editors at the start of a UTF-8 file. dockerd ignores it.
const byteOrderMark = "\ufeff"

// decodeDaemonJSON decodes the text of a daemon.json, which may be empty or start with a byte order mark.
func decodeDaemonJSON(text string, config any) error {
	return json.Unmarshal([]byte(cmp.Or(strings.TrimSpace(blankByteOrderMark(text)), "{}")), config)
}

// blankByteOrderMark replaces a leading byte order mark with spaces, which preserves all offsets in text.
func blankByteOrderMark(text string) string {
	if rest, found := strings.CutPrefix(text, byteOrderMark); found {
		return strings.Repeat(" ", len(byteOrderMark)) + rest
	}
	return text
}

// A jsonMember is a key and its value in the text of a JSON object.
type jsonMember struct {
	key string
	// start, value and end are the byte offsets of the member's start (before any leading comma), its value, and its
	// end.
	start, value, end int
}

// jsonMembers returns the members of the JSON object in text.
func jsonMembers(text string) (members []jsonMember, err error) {
	text = blankByteOrderMark(text)
	d := json.NewDecoder(strings.NewReader(text))
	if first, _ := d.Token(); first != json.Delim('{') || !json.Valid([]byte(text)) {
		return nil, errors.New("not a JSON object")
	}

	for start := int(d.InputOffset()); d.More(); {
		var value json.RawMessage
		key, err := d.Token()
		if err := cmp.Or(err, d.Decode(&value)); err != nil {
			return nil, err
		}

		end := int(d.InputOffset())
		members = append(members, jsonMember{fmt.Sprint(key), start, end - len(value), end})
		start = end
	}

	return members, nil
}

// withJSONValue sets key to value in the JSON object in text. It preserves the formatting of all other keys.
func withJSONValue(text, key string, value any) (string, error) {
	if strings.TrimSpace(blankByteOrderMark(text)) == "" {
		text = "{}\n"
	}

	encoded, err := json.Marshal(value)
	if err != nil {
		return "", err
	}
	members, err := jsonMembers(text)
	if err != nil {
		return "", err
	}

	if slices.ContainsFunc(members, func(m jsonMember) bool { return strings.EqualFold(m.key, key) }) {
		return editJSONValue(text, key, func(string) string { return string(encoded) })
	}

	separator := ","
	if len(members) == 0 {
		separator = "\n"
	}
	return strings.Replace(text, "{", fmt.Sprintf("{\n  %q: %s%s", key, encoded, separator), 1), nil
}

// editJSONValue applies edit to the text of key's value in the JSON object in text, if the key exists.
func editJSONValue(text, key string, edit func(value string) string) (string, error) {
	members, err := jsonMembers(text)
	for _, m := range slices.Backward(members) { // if a key is repeated, dockerd uses the last
		if strings.EqualFold(m.key, key) {
			return text[:m.value] + edit(text[m.value:m.end]) + text[m.end:], nil
		}
	}
	return text, err
}

// withoutJSONKey removes key from the JSON object in text. It preserves the formatting of all other keys.
func withoutJSONKey(text, key string) (string, error) {
	members, err := jsonMembers(text)
	i := slices.IndexFunc(members, func(m jsonMember) bool { return strings.EqualFold(m.key, key) })
	if i < 0 {
		return text, err
	}

	before, after := text[:members[i].start], text[members[i].end:]
	if len(members) == 1 {
		after = strings.TrimLeft(after, " \t\r\n")
	} else if i == 0 {
		_, after, _ = strings.Cut(after, ",")
	}

	return withoutJSONKey(before+after, key) // the key may be repeated
}
