package main

import (
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
)

func TestParseSince(t *testing.T) {
	now := time.Date(2027, 1, 9, 12, 0, 0, 0, time.UTC)
	for text, want := range map[string]string{
		"90m":                       "2027-01-09 10:30:00",
		"7d":                        "2027-01-02 12:00:00",
		"2027-01-05":                "2027-01-05 00:00:00",
		"2027-01-05 06:07:08":       "2027-01-05 06:07:08",
		"2027-01-05T06:00:00+02:00": "2027-01-05 04:00:00",
	} {
		if got, err := parseSince(text, now); err != nil || got.UTC().Format(time.DateTime) != want {
			t.Errorf("parseSince(%q) = %v, %v; want %s", text, got, err, want)
		}
	}

	for _, text := range []string{"7", "-1h", "0d", "-3d", "1.5d", "yesterday", "2027-13-01"} {
		if got, err := parseSince(text, now); err == nil {
			t.Errorf("parseSince(%q) = %v; want an error", text, got)
		}
	}
}

func TestEventsTextShowsResultAndEscapesTexts(t *testing.T) {
	const evil = "a\x1b[2J\nb"
	e := audit.New(audit.WithActor(t.Context(), audit.Actor{User: evil}), audit.Warm).On(evil).Because(evil)
	e.End = e.Time.Add(time.Minute)
	e.Result = "failed"

	text := eventsText([]audit.Event{e})
	if strings.Count(text, "a?[2J?b") != 3 || !strings.Contains(text, "failed after 1m0s; a?") {
		t.Errorf("eventsText() = %q; want the result, and three escaped texts", text)
	}
}
