package backup

import (
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// receiptSuffix makes the name of a spare marker's receipt. Until the write of a marker is
// answered, a retry can bring it back after its removal. The receipt is written after that answer,
// and so tells other processes that they can rely on the marker.
const receiptSuffix = ".spare"

var markerPattern = regexp.MustCompile(`^collecting/[0-9a-f]{8}/[0-9a-f]{32}(\.spare)?(~[0-9]+)?$`)

// writeMarker returns the key of a new marker.
func (r *Repository) writeMarker(ctx context.Context, g group) (string, error) {
	key := fmt.Sprintf("%s%x", g.markers(), randomBytes(16))
	_, err := r.write(ctx, key, nil)
	return key, err
}

// listMarkers returns the sorted keys of a group's markers, receipts and their temporary files.
func (r *Repository) listMarkers(ctx context.Context, g group) ([]string, error) {
	keys := map[string]bool{}
	for o, err := range relist(ctx, r.store, g.markers()) {
		if err != nil {
			return nil, err
		}
		if markerPattern.MatchString(o.key) {
			keys[o.key] = true
		}
	}
	return slices.Sorted(maps.Keys(keys)), nil
}

// spareAmong returns a marker that has a receipt, or "".
func spareAmong(keys []string) string {
	for _, key := range keys {
		if _, found := slices.BinarySearch(keys, key+receiptSuffix); found {
			return key
		}
	}
	return ""
}

// replaceMarkers makes every census that is under way start again, and leaves a spare marker for
// the collections that will have no room for their own. It writes the spare first, so that a target
// which fills up meanwhile keeps the earlier one.
func (r *Repository) replaceMarkers(ctx context.Context, g group) error {
	old, err := r.listMarkers(ctx, g)
	if err != nil {
		return err
	}
	spare, err := r.writeMarker(ctx, g)
	if err != nil {
		return err
	}
	if _, err := r.write(ctx, spare+receiptSuffix, nil); err != nil {
		return err
	}
	return r.removeAll(ctx, old)
}

// tidyMarkers removes the markers of killed collections. It keeps all spares while there are
// backups, because a backup that is starting may be about to remove the older ones.
func (r *Repository) tidyMarkers(ctx context.Context, g group) error {
	keys, err := r.listMarkers(ctx, g)
	if err != nil {
		return err
	}
	listed, err := r.listRecords(ctx, g.records())
	if err != nil {
		return err
	}
	if len(listed.started()) > 0 {
		keys = slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
			return slices.Contains(keys, strings.TrimSuffix(key, receiptSuffix)+receiptSuffix)
		})
	}
	return r.removeAll(ctx, keys)
}

func (r *Repository) removeAll(ctx context.Context, keys []string) error {
	for _, key := range keys {
		if err := r.store.remove(ctx, key); err != nil {
			return err
		}
	}
	return nil
}
