//go:build race

package image

// strikeEvery is the interval between interrupted file operations. Interrupting all of them takes
// minutes under the race detector.
const strikeEvery = 8
