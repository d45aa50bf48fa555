// Every tuned number of the rule of preset = auto. docs/design/rule.md shows where each one enters, and what each part is worth.
// This header depends on no layer, so every layer may include it.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <utility>

namespace diloco::rule {

// The preset's settings. The rule begins with sync_every, and replaces the numbers of the outer step wherever it applies.
constexpr auto kSettings = std::to_array<std::pair<const char*, const char*>>({
    {"mode", "decoupled"},
    {"sync_every", "16"},
    {"num_fragments", "16"},
    {"merge", "iso"},
    {"iso_gain", "3"},
    {"outer_optimizer", "nesterov"},
    {"outer_lr", "0.7"},
    {"outer_momentum", "0.6"},
    {"adopt", "rebase"},
    {"wire_dtype", "int4"},
    {"downlink_dtype", "int4"},
    {"outliers", "refuse"},
    {"fit", "true"},
    {"iso_floor", "0.35"},
    {"trust_radius", "0.2"},
    {"scale_inner", "true"},
    {"merge_overrides", R"((^|\.)(classifier|router|gate)\.weight$|^fc\.weight$=mean)"},
});

// The kinds of tensors
constexpr const char* kTableNames = R"(embed|(^|[._])emb|wte|wpe|lm_head|(^|\.)(head|output)\.weight$)";
constexpr std::int64_t kLeastVocabulary = 1024;  // A table with fewer rows is averaged,
constexpr std::size_t kThinSide = 16;            // and so is a matrix with a side shorter than this
constexpr std::size_t kThinRatio = 8;            // whose other side is so many times as long.

// The kinds of optimizers, by the names of their classes in any case
constexpr const char* kOrthogonalNames = "muon|dion|scion|gluon|polargrad|shampoo|soap";
constexpr const char* kNormalisedNames = "adam|ademamix|adabelief|adagrad|adan|adopt|lion|rmsprop|soap|yogi";

// The learners
constexpr double kRestartS = 600.0;         // Those that have gone count for so many seconds, because they may only be restarting.
constexpr double kNegligibleWeight = 0.05;  // A member with less than this share of the largest weight does not set a round's length.

// The interval
constexpr std::uint64_t kEarlySteps = 128;  // Until this clock, the interval may be shorter than that of a long run.
constexpr double kMostStretch = 8.0;        // Rounds wait for a link that needs up to so many times sync_every for one sync.
constexpr double kSyncsPerDoubling = 8.0;   // A young run doubles its interval after so many syncs, and has no outer momentum before.
constexpr double kManyLearners = 8.0;       // From so many learners on, the interval of a long run is halved.
constexpr double kFewestBits = 1.5;  // for a value. With fewer, the outer step amplifies more rounding error than frequent syncs are worth.
constexpr double kMargin = 1.25;     // A measurement must pass a limit by this factor to undo a choice.

// The inner step
constexpr double kMostLearners = 16.0;        // No setting grows beyond this number of learners, the largest that it was tuned for.
constexpr double kMomentumPowerSteps = 32.0;  // The inner momentum's power times the interval on a free link is about this.
constexpr double kStridePerSpeed = 4.0;       // On noisy gradients, Adam moves a weight by about a quarter of its stride.
constexpr double kLongestBeta2 =
    0.999;  // Such a variance has hardly any noise left, and a longer one would only follow the gradients later.

// The outer step. A gain is the factor on a constant mean pseudo-gradient, once the momentum has built up.
constexpr double kMatrixGain = 2.2;       // for the isotropic merge, times the root of the number of learners
constexpr double kLeadingGain = 0.8;      // for the largest singular directions of a matrix
constexpr double kVectorGain = 1.75;      // for the tensors that are averaged
constexpr float kTableGainFactor = 1.5F;  // An inner rate that suits the hidden matrices is too low for a table's rarely used rows.
constexpr double kFlatUpdateShare = 0.5;  // of the matrix gain, for updates that the isotropic merge hardly shortens
constexpr double kFullWidth = 64.0;       // Narrower matrices have such updates.
constexpr double kWarmUpSteps = 32.0;     // The factor's trust region grows over so many steps, and there is no momentum before.
constexpr double kMomentumSteps = 24.0;   // The momentum remembers about so many inner steps.
constexpr double kMostMomentum = 0.75;    // In short rounds, a higher one would swing, because the answers arrive late.
constexpr double kLittleMomentum = 0.5;   // A script with no more than this, such as a GAN, gets no outer momentum either.
constexpr double kOutageSteps = 72.0;     // A round of over twice so many steps, and twice the usual ones, is shortened.

// The feedback
constexpr double kAgreementSteps = 32.0;  // The agreement looks back over about so many inner steps.
constexpr double kClearAgreement = 0.2;   // A weaker agreement or disagreement does not move a factor away from 1.
constexpr double kResponse = 6.0;         // The logarithm of a factor changes by this much per unit of agreement.
constexpr double kFirstFactor = 1.5;      // The first round has no agreement, and may be half of a short run.
constexpr double kOuterRadii = 4.0;       // The inner and the outer step together may reach so many trust radii.
constexpr double kLaggingFactor = 2.0;    // A factor stops here if the inner momentum cannot be shortened.

// The warning
constexpr unsigned kDivergingRounds = 4;   // An outer step diverges if so many in a row are undone,
constexpr double kDivergingGrowth = 2.0;   // and their swing has grown by this factor,
constexpr std::size_t kFewestValues = 16;  // in a sample of at least so many values. The length of fewer can double by chance.

}  // namespace diloco::rule
