package oip

// DecodeRequestAs parses a request whose encoding is ContentProtobuf or a value of HeaderLength.
func DecodeRequestAs(body []byte, encoding string) (*Request, error) {
	if encoding == ContentProtobuf {
		c, err := DecodeCall(body)
		if err != nil {
			return nil, err
		}
		return &c.Request, nil
	}
	n, err := ParseHeaderLength(encoding)
	if err != nil {
		return nil, err
	}
	return DecodeRequest(body, n)
}

// DecodeResponseAs is like DecodeRequestAs for a response.
func DecodeResponseAs(body []byte, encoding string) (*Response, error) {
	if encoding == ContentProtobuf {
		return DecodeMessage(body)
	}
	n, err := ParseHeaderLength(encoding)
	if err != nil {
		return nil, err
	}
	return DecodeResponse(body, n)
}
