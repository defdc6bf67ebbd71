package units

import (
	"slices"
	"strings"
	"time"
)

// FormatTime writes a time to the second, in its own zone. Any zone but UTC is a number, because
// names such as CST are ambiguous, and ParseTime may run on another machine.
func FormatTime(t time.Time) string {
	if _, offset := t.Zone(); offset == 0 {
		return t.Format(time.DateTime) + " UTC"
	}
	return t.Format(time.DateTime + " -0700")
}

var (
	zonedLayouts = []string{
		time.DateTime + " MST", "2006-01-02 15:04 MST", time.RFC3339, "2006-01-02T15:04Z07:00", "2006-01-02 15:04:05Z07:00",
		time.DateTime + " -0700", "2006-01-02 15:04 -0700",
	}
	localLayouts = []string{time.DateTime, "2006-01-02T15:04:05", "2006-01-02 15:04", "2006-01-02T15:04", time.DateOnly}
)

// ParseTime reads a date and time. It accepts the name of the local zone, and no zone at all, only
// if local is not nil.
func ParseTime(s string, local *time.Location) (time.Time, bool) {
	layouts := zonedLayouts
	if local == nil {
		local = time.UTC
	} else {
		layouts = slices.Concat(zonedLayouts, localLayouts)
	}
	for _, layout := range layouts {
		t, err := time.ParseInLocation(layout, s, local)
		// Package time takes an unknown name for UTC.
		if unknown := strings.HasSuffix(layout, "MST") && t.Location() != local && t.Location() != time.UTC; err == nil && !unknown {
			return t, true
		}
	}
	return time.Time{}, false
}
