// Package openai reads and writes the messages of the OpenAI API. It changes as little as possible, so that fields
// which it does not know pass through. Routing is the gateway's business.
package openai
