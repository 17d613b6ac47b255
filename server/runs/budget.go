package runs

import "encoding/json"

// Limits on the names in a response, in bytes of JSON. Tenants choose the names, and a character can take six bytes.
const (
	maxNameBytes       = 2 << 20 // of all curves, or of the files in a folder
	maxMetricNameBytes = 8 << 10 // of one run or item
)

// A budget is the number of bytes that a response has left.
type budget int

// spend deducts the size of a value as JSON. If the value does not fit, it deducts nothing and returns false.
func (b *budget) spend(value any) bool {
	text, err := json.Marshal(value)
	if err != nil || len(text) > int(*b) {
		return false
	}
	*b -= budget(len(text))
	return true
}
