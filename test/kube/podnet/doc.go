// Package podnet tests the chart in its default layout with the image that `make image` builds. See
// ../README.md.
package podnet
