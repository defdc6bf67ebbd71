// Package view converts the API's messages into what the command line and the web page show.
//
// Scripts rely on the JSON of these types: names are snake_case and never change their meaning,
// sizes are in bytes, times are RFC 3339, and absent values are omitted.
package view

import "time"

// All converts a list. The result is never nil, so an empty list is [] in JSON.
func All[P, V any](view func(P) V, list []P) []V {
	views := make([]V, len(list))
	for i, p := range list {
		views[i] = view(p)
	}
	return views
}

// Time converts the API's Unix nanoseconds. 0 becomes the zero time.
func Time(ns int64) time.Time {
	if ns == 0 {
		return time.Time{}
	}
	return time.Unix(0, ns).UTC()
}
