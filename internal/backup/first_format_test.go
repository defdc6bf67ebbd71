package backup

import (
	"path"
	"reflect"
	"runtime"
	"testing"
)

// TestFirstFormat repeats tests on repositories that were never upgraded; see formatOf.
func TestFirstFormat(t *testing.T) {
	for _, test := range []func(*testing.T){
		TestKilledBackupResumes,
		TestKilledDeleteIsCompletedByTheNext,
		TestKilledRestoreResumes,
		TestFrozenDeleteSparesLaterBackups,
		TestFrozenDeleteSparesTheSameDataUploadedAgain,
		TestFrozenBackupSurvivesTheDeletionOfItsBase,
		TestFrozenBackupThatWasDeletedDoesNotFinish,
		TestTwoProcessesRunOneBackup,
		TestRestoreOfADeletedBackupReportsNoDamage,
		TestCanceledBackupSavesItsProgress,
		TestRacingFirstBackupsAgreeOnOneKey,
		TestEveryDamagedObjectIsNamed,
		TestVerifyReportsAllDamageWithItsRange,
		TestNextBackupDoesNotInheritDamage,
		TestKilledHealingResumes,
		TestLateProcessKeepsAHealedManifest,
		TestCopyRepairsTheConfiguration,
		TestDeleteKeepsWhatADamagedIndexMayNeed,
		TestNewerFormatIsRefused,
		TestEncryption,
		TestWrongAnswerAtEachRequest,
		TestLastingWrongAnswersAboutOneBackup,
		TestLastingOutageNamesTheTarget,
		TestDeleteFreesAFullBucket,
		TestFrozenDeleteOnAFullTargetSparesLaterBackups,
		TestInterleavedProcesses,
		TestDeleteWithEachRequestFailing,
		TestDeleteAndCollectSpareALiveBackup,
		TestCollectionSparesABackupWhoseStartWasRepeated,
		TestConfirmationAsksForTheDeletedBackupToo,
		TestFullTargetUsesAndKeepsTheSpareMarker,
		TestCensusWithTheSpareMarkerNoticesANewBackup,
		TestMarkerWithoutAReceiptIsNoSpare,
		TestDeletedManifestMakesRoomForAMarker,
		TestOnlyMarkersAreCleared,
		TestCollectionMarks,
		TestCollectionMeetsAnUnreadableIndex,
		TestCollectionNoticesABackupThatTheCensusMissed,
		TestCollectionChecksAListingThatShowsTheDeletedBackup,
		TestCollectionMakesRoomOnlyWithRecordsThatItHasSeen,
		TestCollectionReportsWhatItFrees,
		TestCollectionRemovesNoStartRecord,
		TestUnreadableObjectIsDamageOnlyOnABadSector,
		TestRestoreSkipsOnlyWhatIsDamaged,
		TestOutageOfTheTargetIsNoDamage,
		TestIncompleteBackupIsNeverTakenForWhole,
		TestNoCheckpointPassesALostBlock,
		TestListedBackupIsNotTakenForDeleted,
		TestListOmitsABackupThatIsDeletedMeanwhile,
		TestUpdateReadsAndWritesOnlyChangedChunks,
		TestInterruptedUpdateContinuesToAnyBackup,
		TestUpdateRefusesWhatIsNotWhole,
		TestUnalignedChangesAndGrowthRestoreExactly,
		TestIncrementalBackupWritesOnlyWhatChanged,
		TestBackupsAreDeletedInAnyOrder,
		TestManifestAndRepeatedCreate,
		TestCatalogReadsOnlyNewBackups,
		TestBaseAndListingFollowPositions,
		TestCatalogHasTheHistoryOfAListing,
	} {
		t.Run(path.Ext(runtime.FuncForPC(reflect.ValueOf(test).Pointer()).Name())[1:], test)
	}
}
