// Package surface describes the interfaces of a build in a form that can be compared with those of
// another build. Descriptions leave out help texts and the location of code.
package surface

import (
	"fmt"
	"maps"
	"slices"
)

// Surface maps each element of an interface, such as a flag, to the properties that must not
// change. An element whose existence is all that matters has an empty value.
type Surface map[string]string

// Breaks lists the elements of released that current lacks or has changed. Additions are allowed.
func Breaks(released, current Surface) (breaks []string) {
	for _, name := range slices.Sorted(maps.Keys(released)) {
		if now, ok := current[name]; !ok {
			breaks = append(breaks, name+": removed")
		} else if now != released[name] {
			breaks = append(breaks, fmt.Sprintf("%s: changed from %s to %s", name, released[name], now))
		}
	}
	return breaks
}
