package web

import (
	"fmt"
	"strings"
)

// head returns at most the first n elements.
func head[T any](list []T, n int) []T { return list[:min(n, len(list))] }

// word returns the name of an enumerated value, as the page shows it.
func word(value fmt.Stringer) string {
	if name := value.String(); !strings.HasSuffix(name, "_UNSPECIFIED") {
		return strings.ToLower(name)
	}
	return "unknown"
}
