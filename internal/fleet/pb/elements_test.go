package pb

import "testing"

func TestCodecCountsElements(t *testing.T) {
	for elements, valid := range map[int]bool{maxElements: true, maxElements + 1: false} {
		updates := &AllocUpdates{Allocs: make([][]byte, elements)}
		encoded, err := Codec.Marshal(&NodeMessage{Message: &NodeMessage_Allocs{Allocs: updates}})
		if err != nil {
			t.Fatal(err)
		}
		if err := Codec.Unmarshal(encoded, new(NodeMessage)); (err == nil) != valid {
			t.Errorf("%d elements: got error %v, want valid = %v", elements, err, valid)
		}
	}
}
