package daemon

import (
	"io"
	"log/slog"
)

// NewLogger writes to w: text for a person at a terminal, JSON for a collector
// otherwise. Keys are volume_id, disk_id, node, generation, offset, length, err.
func NewLogger(w io.Writer, terminal bool, level slog.Level) *slog.Logger {
	o := &slog.HandlerOptions{Level: level}
	if terminal {
		return slog.New(slog.NewTextHandler(w, o))
	}
	return slog.New(slog.NewJSONHandler(w, o))
}
