// The lab's models as functions from one JSON text to another, for the Python package. Keys are the members of the structures
// in failures.h and decoupled.h. ConfigError for a key that is missing or unknown and for a value out of range.
#pragma once

#include <string>

namespace diloco::lab {

// {failures: {...}, horizon_s, seed} -> {closed_form, goodput, training, failures}
std::string goodput_json(const std::string& text);
// {settings: {name: value}, learners: [{step_s, jitter, failures: {...}, seed}], horizon_s, seed} -> the members of DecoupledResult
std::string decoupled_json(const std::string& text);

}  // namespace diloco::lab
