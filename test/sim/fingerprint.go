package sim

import (
	"reflect"
	"slices"
)

// fingerprint summarises a run without its words, so that it survives renames and reworded messages.
// For each line of the trace it covers the time, the number of events scheduled so far, the numbers
// and flags among the arguments, and the kind of an error.
type fingerprint uint64

func (f *fingerprint) add(n uint64) { *f = (*f ^ fingerprint(n)) * fnvPrime }

func (f *fingerprint) addArgument(argument any) {
	switch a := argument.(type) {
	case string: // only the result of outcome counts
		f.add(uint64(slices.IndexFunc(errorKinds, func(e error) bool { return e.Error() == a })))
	case *call:
		f.addValue(reflect.ValueOf([]int64{int64(a.op), a.off, a.length}))
	default:
		f.addValue(reflect.ValueOf(a))
	}
}

func (f *fingerprint) addValue(v reflect.Value) {
	switch kind := v.Kind(); {
	case v.CanInt():
		f.add(uint64(v.Int()))
	case v.CanUint():
		f.add(v.Uint())
	case kind == reflect.Bool && v.Bool():
		f.add(1)
	case kind == reflect.Bool:
		f.add(0)
	case kind == reflect.Slice, kind == reflect.Array:
		for i := range v.Len() {
			f.addValue(v.Index(i))
		}
	case kind == reflect.Struct:
		for i := range v.NumField() {
			f.addValue(v.Field(i))
		}
	}
}
