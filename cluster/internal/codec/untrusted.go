package codec

import "reflect"

// CountElements returns the number of fields and elements in an encoded record, without allocating them.
func CountElements(b []byte) (int, error) {
	d := Decoder{left: b}
	d.Skip()
	return d.seen, d.Finish()
}

// HasNilElement reports whether a list or map anywhere in a record holds a nil pointer.
func HasNilElement(record any) bool { return hasNil(reflect.ValueOf(record), false) }

func hasNil(v reflect.Value, isElement bool) bool {
	switch v.Kind() {
	case reflect.Pointer:
		if v.IsNil() {
			return isElement
		}
		return hasNil(v.Elem(), false)
	case reflect.Struct:
		for i := range v.NumField() {
			if hasNil(v.Field(i), false) {
				return true
			}
		}
	case reflect.Slice, reflect.Map:
		for _, element := range v.Seq2() {
			if hasNil(element, true) {
				return true
			}
		}
	}
	return false
}
