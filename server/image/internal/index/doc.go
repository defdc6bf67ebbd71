// Package index is an image's head.idx: the header, the records of the extents with their dirty
// bits, and the admission of writes. It knows neither clones nor chains. The layers above register
// hooks for the data (Storage), for snapshots (Keeper) and for a clone in progress (Capture).
package index
